<?xml version="1.0" encoding="UTF-8"?>
<!--
  The tests of the starter and the JUnit extension. Each module has only the dependencies that a
  user's project would have. The profile runs the same jars on Spring Boot 3.5.
-->
<project xmlns="http://maven.apache.org/POM/4.0.0">
  <modelVersion>4.0.0</modelVersion>

  <groupId>example.tollkeeper.tests</groupId>
  <artifactId>starter</artifactId>
  <version>0.8.0</version>
  <packaging>pom</packaging>

  <modules>
    <module>plain</module>
    <module>mvc</module>
    <module>webflux</module>
  </modules>

  <properties>
    <maven.compiler.release>25</maven.compiler.release>
    <maven.compiler.parameters>true</maven.compiler.parameters>
    <project.build.sourceEncoding>UTF-8</project.build.sourceEncoding>
    <spring-boot.version>4.2.1</spring-boot.version>
  </properties>

  <profiles>
    <profile>
      <id>spring-boot-3</id>
      <properties>
        <spring-boot.version>3.5.16</spring-boot.version>
      </properties>
    </profile>
  </profiles>

  <dependencyManagement>
    <dependencies>
      <dependency>
        <groupId>org.springframework.boot</groupId>
        <artifactId>spring-boot-dependencies</artifactId>
        <version>${spring-boot.version}</version>
        <type>pom</type>
        <scope>import</scope>
      </dependency>
    </dependencies>
  </dependencyManagement>

  <dependencies>
    <dependency>
      <groupId>example.tollkeeper</groupId>
      <artifactId>tollkeeper-spring-boot-starter</artifactId>
      <version>${project.version}</version>
    </dependency>
    <dependency>
      <groupId>example.tollkeeper</groupId>
      <artifactId>tollkeeper-junit</artifactId>
      <version>${project.version}</version>
      <scope>test</scope>
    </dependency>
    <dependency>
      <groupId>org.springframework.boot</groupId>
      <artifactId>spring-boot-starter-test</artifactId>
      <scope>test</scope>
    </dependency>
  </dependencies>

  <build>
    <testSourceDirectory>../src/java</testSourceDirectory>
    <testResources>
      <testResource>
        <directory>../src/resources</directory>
      </testResource>
    </testResources>
    <plugins>
      <plugin>
        <artifactId>maven-compiler-plugin</artifactId>
        <version>3.16.0</version>
        <configuration>
          <!-- The compiler finds the shared sources that these tests need. -->
          <testIncludes>
            <include>starter/${prefix}*.java</include>
          </testIncludes>
          <proc>none</proc>
        </configuration>
      </plugin>
      <plugin>
        <artifactId>maven-resources-plugin</artifactId>
        <version>3.5.0</version>
      </plugin>
      <plugin>
        <artifactId>maven-surefire-plugin</artifactId>
        <version>3.7.0</version>
        <configuration>
          <argLine>-XX:TieredStopAtLevel=1 -XX:+UseSerialGC</argLine>
          <trimStackTrace>true</trimStackTrace>
          <workingDirectory>${project.basedir}/..</workingDirectory>
          <systemPropertyVariables>
            <junit.jupiter.execution.timeout.default>3m</junit.jupiter.execution.timeout.default>
          </systemPropertyVariables>
        </configuration>
      </plugin>
    </plugins>
  </build>
</project>
