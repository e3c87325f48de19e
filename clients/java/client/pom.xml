<?xml version="1.0" encoding="UTF-8"?>
<project xmlns="http://maven.apache.org/POM/4.0.0">
  <modelVersion>4.0.0</modelVersion>

  <parent>
    <groupId>example.tollkeeper</groupId>
    <artifactId>tollkeeper-parent</artifactId>
    <version>0.8.0</version>
  </parent>

  <artifactId>tollkeeper-client</artifactId>
  <name>Tollkeeper client</name>
  <description>A client for Tollkeeper's binary protocol, without dependencies.</description>

  <build>
    <plugins>
      <!-- The tests resolve host names from a file that they write. -->
      <plugin>
        <artifactId>maven-surefire-plugin</artifactId>
        <configuration>
          <systemPropertyVariables>
            <jdk.net.hosts.file>${project.build.directory}/hosts</jdk.net.hosts.file>
          </systemPropertyVariables>
        </configuration>
      </plugin>
      <!-- The other modules' tests use TestServer. -->
      <plugin>
        <artifactId>maven-jar-plugin</artifactId>
        <executions>
          <execution>
            <goals>
              <goal>test-jar</goal>
            </goals>
            <configuration>
              <!-- Maven resolves test dependencies even with -Dmaven.test.skip, so the jar must exist. -->
              <skip>false</skip>
            </configuration>
          </execution>
        </executions>
      </plugin>
    </plugins>
  </build>
</project>
