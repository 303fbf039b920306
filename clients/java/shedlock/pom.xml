<?xml version="1.0" encoding="UTF-8"?>
<project xmlns="http://maven.apache.org/POM/4.0.0">
  <modelVersion>4.0.0</modelVersion>
  <parent>
    <groupId>io.github.rushkv</groupId>
    <artifactId>rushkv-parent</artifactId>
    <version>0.1.0</version>
  </parent>
  <artifactId>rushkv-shedlock</artifactId>
  <description>Keeps the locks of ShedLock in RushKV</description>

  <properties>
    <module.name>io.github.rushkv.shedlock</module.name>
  </properties>

  <dependencies>
    <dependency>
      <groupId>io.github.rushkv</groupId>
      <artifactId>rushkv</artifactId>
      <version>${project.version}</version>
    </dependency>
    <dependency>
      <groupId>net.javacrumbs.shedlock</groupId>
      <artifactId>shedlock-core</artifactId>
      <version>7.12.0</version>
    </dependency>
  </dependencies>
</project>
