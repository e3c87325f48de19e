<?xml version="1.0" encoding="UTF-8"?>
<!-- The applications of the scenarios. Each has only the dependencies that a user's project would have. -->
<project xmlns="http://maven.apache.org/POM/4.0.0">
  <modelVersion>4.0.0</modelVersion>

  <groupId>example.tollkeeper.tests</groupId>
  <artifactId>applications</artifactId>
  <version>0.8.0</version>
  <packaging>pom</packaging>

  <modules>
    <module>spring-webflux</module>
    <module>spring-mvc</module>
    <module>spring-gateway</module>
    <module>benchmark</module>
  </modules>

  <properties>
    <maven.compiler.release>25</maven.compiler.release>
    <maven.compiler.parameters>true</maven.compiler.parameters>
    <maven.test.skip>true</maven.test.skip>
    <project.build.sourceEncoding>UTF-8</project.build.sourceEncoding>
    <spring-boot.version>4.2.1</spring-boot.version>
    <gateway.version>5.1.1</gateway.version>
  </properties>

  <profiles>
    <!-- The modules also support Spring Boot 3.5. -->
    <profile>
      <id>spring-boot-3</id>
      <properties>
        <spring-boot.version>3.5.16</spring-boot.version>
        <gateway.version>4.3.5</gateway.version>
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
      <groupId>org.springframework.boot</groupId>
      <artifactId>spring-boot-starter-actuator</artifactId>
    </dependency>
    <!-- Jackson 3 needs newer annotations than Spring Boot 3.5 selects. -->
    <dependency>
      <groupId>com.fasterxml.jackson.core</groupId>
      <artifactId>jackson-databind</artifactId>
      <version>2.23.1</version>
    </dependency>
  </dependencies>

  <build>
    <finalName>app</finalName>
    <sourceDirectory>../src/java</sourceDirectory>
    <resources>
      <resource>
        <directory>../src/resources</directory>
      </resource>
    </resources>
    <pluginManagement>
      <plugins>
        <plugin>
          <artifactId>maven-compiler-plugin</artifactId>
          <version>3.16.0</version>
          <configuration>
            <showWarnings>true</showWarnings>
            <compilerArgs>
              <arg>-Xlint:all,-classfile,-processing</arg>
            </compilerArgs>
            <!-- The compiler finds the other sources that the main class needs. -->
            <includes>
              <include>scenarios/${main}.java</include>
              <include>scenarios/ActuatorSwitch.java</include>
            </includes>
          </configuration>
        </plugin>
        <plugin>
          <artifactId>maven-jar-plugin</artifactId>
          <version>3.5.1</version>
          <configuration>
            <archive>
              <manifest>
                <mainClass>scenarios.${main}</mainClass>
                <addClasspath>true</addClasspath>
                <classpathLayoutType>repository</classpathLayoutType>
                <classpathPrefix>../../../repository</classpathPrefix>
              </manifest>
            </archive>
          </configuration>
        </plugin>
        <plugin>
          <artifactId>maven-resources-plugin</artifactId>
          <version>3.5.0</version>
        </plugin>
        <plugin>
          <artifactId>maven-surefire-plugin</artifactId>
          <version>3.7.0</version>
        </plugin>
      </plugins>
    </pluginManagement>
  </build>
</project>
