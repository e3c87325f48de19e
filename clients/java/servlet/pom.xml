<?xml version="1.0" encoding="UTF-8"?>
<project xmlns="http://maven.apache.org/POM/4.0.0">
  <modelVersion>4.0.0</modelVersion>

  <parent>
    <groupId>example.tollkeeper</groupId>
    <artifactId>tollkeeper-parent</artifactId>
    <version>0.8.0</version>
  </parent>

  <artifactId>tollkeeper-servlet</artifactId>
  <name>Tollkeeper servlet filter</name>
  <description>A rate-limiting filter for Jakarta Servlet 6.</description>

  <dependencies>
    <dependency>
      <groupId>example.tollkeeper</groupId>
      <artifactId>tollkeeper-client</artifactId>
      <version>${project.version}</version>
    </dependency>
    <dependency>
      <groupId>jakarta.servlet</groupId>
      <artifactId>jakarta.servlet-api</artifactId>
      <version>6.1.0</version>
      <scope>provided</scope>
    </dependency>

    <dependency>
      <groupId>example.tollkeeper</groupId>
      <artifactId>tollkeeper-client</artifactId>
      <version>${project.version}</version>
      <type>test-jar</type>
      <scope>test</scope>
    </dependency>
    <dependency>
      <groupId>org.apache.tomcat.embed</groupId>
      <artifactId>tomcat-embed-core</artifactId>
      <version>11.0.30</version>
      <scope>test</scope>
    </dependency>
  </dependencies>
</project>
