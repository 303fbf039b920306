<?xml version="1.0" encoding="UTF-8"?>
<project xmlns="http://maven.apache.org/POM/4.0.0">
  <modelVersion>4.0.0</modelVersion>
  <parent>
    <groupId>io.github.rushkv</groupId>
    <artifactId>rushkv-parent</artifactId>
    <version>0.1.0</version>
  </parent>
  <artifactId>rushkv-spring-session</artifactId>
  <description>Keeps the HTTP sessions of a Spring Boot application in RushKV</description>

  <properties>
    <module.name>io.github.rushkv.spring</module.name>
  </properties>

  <dependencies>
    <dependency>
      <groupId>io.github.rushkv</groupId>
      <artifactId>rushkv</artifactId>
      <version>${project.version}</version>
    </dependency>
    <dependency>
      <groupId>org.springframework.boot</groupId>
      <artifactId>spring-boot-session</artifactId>
      <version>4.2.0</version>
    </dependency>
    <dependency>
      <groupId>org.springframework.boot</groupId>
      <artifactId>spring-boot-autoconfigure</artifactId>
      <version>4.2.0</version>
    </dependency>
    <dependency>
      <groupId>org.springframework</groupId>
      <artifactId>spring-web</artifactId>
      <version>7.1.0</version>
      <scope>provided</scope>
    </dependency>
    <dependency>
      <groupId>jakarta.servlet</groupId>
      <artifactId>jakarta.servlet-api</artifactId>
      <version>6.1.0</version>
      <scope>provided</scope>
    </dependency>
  </dependencies>
</project>
