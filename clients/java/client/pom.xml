<?xml version="1.0" encoding="UTF-8"?>
<project xmlns="http://maven.apache.org/POM/4.0.0">
  <modelVersion>4.0.0</modelVersion>

  <parent>
    <groupId>example.tollkeeper</groupId>
    <artifactId>tollkeeper-parent</artifactId>
    <version>0.7.0</version>
  </parent>

  <artifactId>tollkeeper-client</artifactId>
  <name>Tollkeeper client</name>
  <description>A client for Tollkeeper's binary protocol, without dependencies.</description>

  <build>
    <plugins>
      <!-- The other modules' tests use TestServer. -->
      <plugin>
        <artifactId>maven-jar-plugin</artifactId>
        <executions>
          <execution>
            <goals>
              <goal>test-jar</goal>
            </goals>
          </execution>
        </executions>
      </plugin>
    </plugins>
  </build>
</project>
