<?xml version="1.0" encoding="UTF-8"?>
<project xmlns="http://maven.apache.org/POM/4.0.0">
  <modelVersion>4.0.0</modelVersion>

  <parent>
    <groupId>example.tollkeeper</groupId>
    <artifactId>tollkeeper-parent</artifactId>
    <version>0.8.0</version>
  </parent>

  <artifactId>tollkeeper-spring-cloud-gateway</artifactId>
  <name>Tollkeeper for Spring Cloud Gateway</name>
  <description>A route filter for policies, and a replacement for RedisRateLimiter.</description>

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
      <groupId>org.springframework.cloud</groupId>
      <artifactId>spring-cloud-starter-gateway-server-webflux</artifactId>
      <version>5.1.1</version>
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
      <groupId>org.springframework.cloud</groupId>
      <artifactId>spring-cloud-starter-circuitbreaker-reactor-resilience4j</artifactId>
      <version>5.1.0</version>
      <scope>test</scope>
    </dependency>
    <!-- The compiler needs the types in RedisRateLimiter's signatures. Applications do not. -->
    <dependency>
      <groupId>org.springframework.boot</groupId>
      <artifactId>spring-boot-starter-data-redis-reactive</artifactId>
      <scope>provided</scope>
    </dependency>
  </dependencies>
</project>
