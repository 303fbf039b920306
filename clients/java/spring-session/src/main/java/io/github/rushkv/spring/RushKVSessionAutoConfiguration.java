package io.github.rushkv.spring;

import io.github.rushkv.RushKV;
import java.nio.file.Path;
import java.util.Optional;
import org.springframework.beans.factory.ObjectProvider;
import org.springframework.boot.autoconfigure.AutoConfiguration;
import org.springframework.boot.autoconfigure.condition.ConditionalOnMissingBean;
import org.springframework.boot.autoconfigure.condition.ConditionalOnWebApplication;
import org.springframework.boot.session.autoconfigure.SessionAutoConfiguration;
import org.springframework.boot.session.autoconfigure.SessionTimeout;
import org.springframework.context.annotation.Bean;
import org.springframework.context.annotation.Configuration;
import org.springframework.core.env.Environment;
import org.springframework.core.io.ResourceLoader;
import org.springframework.core.serializer.DefaultDeserializer;
import org.springframework.core.serializer.DefaultSerializer;
import org.springframework.session.SessionRepository;
import org.springframework.session.config.annotation.web.http.EnableSpringHttpSession;

/**
 * Gives a Spring Boot application a client, and keeps its HTTP sessions there. The properties are {@code rushkv.url},
 * {@code rushkv.token-file}, {@code rushkv.ca-file} and {@code rushkv.session.prefix}.
 */
@AutoConfiguration(before = SessionAutoConfiguration.class)
public final class RushKVSessionAutoConfiguration {
    RushKVSessionAutoConfiguration() {}

    @Bean
    @ConditionalOnMissingBean
    RushKV rushkv(Environment environment) {
        RushKV.Builder builder = RushKV.builder();
        property(environment, "rushkv.url").ifPresent(builder::url);
        property(environment, "rushkv.token-file").map(Path::of).ifPresent(builder::tokenFile);
        property(environment, "rushkv.ca-file").map(Path::of).ifPresent(builder::caFile);
        return builder.build();
    }

    private static Optional<String> property(Environment environment, String name) {
        return Optional.ofNullable(environment.getProperty(name))
                .map(String::strip)
                .filter(text -> !text.isEmpty());
    }

    @Configuration(proxyBeanMethods = false)
    @ConditionalOnWebApplication(type = ConditionalOnWebApplication.Type.SERVLET)
    @ConditionalOnMissingBean(SessionRepository.class)
    @EnableSpringHttpSession
    static class Sessions {
        @Bean
        RushKVSessionRepository sessionRepository(
                RushKV client, Environment environment, ResourceLoader loader, ObjectProvider<SessionTimeout> timeout) {
            String prefix = property(environment, "rushkv.session.prefix").orElse("spring-sessions/");
            var repository = new RushKVSessionRepository(client, prefix);
            repository.setSerialization(new DefaultSerializer(), new DefaultDeserializer(loader.getClassLoader()));
            Optional.ofNullable(timeout.getIfAvailable())
                    .map(SessionTimeout::getTimeout)
                    .ifPresent(repository::setDefaultMaxInactiveInterval);
            return repository;
        }
    }
}
