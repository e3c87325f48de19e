<?xml version="1.0" encoding="UTF-8"?>
<project xmlns="http://maven.apache.org/POM/4.0.0">
  <modelVersion>4.0.0</modelVersion>

  <parent>
    <groupId>example.tollkeeper.tests</groupId>
    <artifactId>applications</artifactId>
    <version>0.8.0</version>
  </parent>

  <artifactId>spring-gateway</artifactId>

  <properties>
    <main>GatewayApplication</main>
  </properties>

  <dependencies>
    <dependency>
      <groupId>example.tollkeeper</groupId>
      <artifactId>tollkeeper-spring-cloud-gateway</artifactId>
      <version>0.8.0</version>
    </dependency>
    <dependency>
      <groupId>org.springframework.cloud</groupId>
      <artifactId>spring-cloud-starter-gateway-server-webflux</artifactId>
      <version>${gateway.version}</version>
    </dependency>
  </dependencies>
</project>
