package io.github.rushkv.spring;

import io.github.rushkv.Entry;
import io.github.rushkv.RushKV;
import io.github.rushkv.RushKVException.ConditionFailed;
import io.github.rushkv.RushKVException.InvalidArgument;
import io.github.rushkv.spring.RushKVSession.Saved;
import java.time.Duration;
import java.time.Instant;
import java.util.HashMap;
import java.util.Map;
import java.util.Optional;
import org.jspecify.annotations.Nullable;
import org.springframework.core.convert.converter.Converter;
import org.springframework.core.serializer.Deserializer;
import org.springframework.core.serializer.Serializer;
import org.springframework.core.serializer.support.DeserializingConverter;
import org.springframework.core.serializer.support.SerializingConverter;
import org.springframework.session.MapSession;
import org.springframework.session.SessionRepository;

/** Keeps each session in one key. A request in flight can't bring back a session that has ended. */
public final class RushKVSessionRepository implements SessionRepository<RushKVSession> {
    private final RushKV client;
    private final String prefix;
    private Duration defaultMaxInactiveInterval = MapSession.DEFAULT_MAX_INACTIVE_INTERVAL;
    private Converter<Object, byte[]> serializer = new SerializingConverter();
    private Converter<byte[], Object> deserializer = new DeserializingConverter();

    /** The prefix must have no other keys, because a browser chooses the rest of the key that is read. */
    public RushKVSessionRepository(RushKV client, String prefix) {
        if (prefix.isEmpty()) {
            throw new IllegalArgumentException("the prefix is empty; use one such as spring-sessions/");
        }
        this.client = client;
        this.prefix = prefix;
    }

    public void setDefaultMaxInactiveInterval(Duration interval) {
        defaultMaxInactiveInterval = interval;
    }

    /** Replaces Java's serialization of attributes. */
    public void setSerialization(Serializer<Object> writer, Deserializer<Object> reader) {
        serializer = new SerializingConverter(writer);
        deserializer = new DeserializingConverter(reader);
    }

    @Override
    public RushKVSession createSession() {
        MapSession state = new MapSession();
        state.setMaxInactiveInterval(defaultMaxInactiveInterval);
        return new RushKVSession(this, state, null);
    }

    @Override
    public @Nullable RushKVSession findById(String id) {
        Entry entry = read(id).orElse(null);
        if (entry == null) {
            return null;
        }
        Stored stored = Stored.of(entry);
        MapSession state = new MapSession(id);
        state.setCreationTime(Instant.ofEpochMilli(stored.createdUnixMs()));
        state.setLastAccessedTime(Instant.ofEpochMilli(stored.accessedUnixMs()));
        state.setMaxInactiveInterval(Duration.ofMillis(stored.maxInactiveMs()));
        if (state.isExpired()) {
            return null;
        }
        stored.attributes().forEach((name, bytes) -> state.setAttribute(name, deserializer.convert(bytes)));
        return new RushKVSession(this, state, new Saved(id, entry.etag(), stored));
    }

    private Optional<Entry> read(String id) {
        try {
            return client.get(prefix + id);
        } catch (InvalidArgument error) {
            // A cookie can be longer than any key.
            if (id.length() > 128) {
                return Optional.empty();
            }
            throw error;
        }
    }

    @Override
    public void save(RushKVSession session) {
        Saved saved = session.saved;
        String id = session.getId();
        if (saved == null) {
            long created = session.getCreationTime().toEpochMilli();
            Stored value = merge(session, new Stored(created, 0, 0, Map.of()));
            session.saved = new Saved(id, client.write(value.toPut(prefix + id)).etag(), value);
        } else {
            session.saved = update(session, saved);
        }
        session.changedAttributes.clear();
    }

    private Saved update(RushKVSession session, Saved saved) {
        String id = session.getId();
        Stored value = merge(session, saved.value());
        // Spring Session saves twice in most requests.
        if (id.equals(saved.id()) && value.equals(saved.value())) {
            return saved;
        }
        if (id.equals(saved.id()) && saved.etag() instanceof String etag) {
            try {
                return new Saved(
                        id, client.write(value.toPut(prefix + id).ifEtag(etag)).etag(), value);
            } catch (ConditionFailed _) {
                // Another request has changed or ended the session.
            }
        }
        client.transact(tx -> tx.get(prefix + saved.id()).ifPresent(current -> {
            if (!id.equals(saved.id())) {
                tx.delete(current.key());
            }
            tx.write(merge(session, Stored.of(current)).toPut(prefix + id));
        }));
        return new Saved(id, null, value);
    }

    /** Applies what this request has changed to a stored session. */
    private Stored merge(RushKVSession session, Stored base) {
        Map<String, byte[]> attributes = new HashMap<>(base.attributes());
        for (String name : session.changedAttributes) {
            Object value = session.getAttribute(name);
            attributes.compute(name, (_, _) -> value == null ? null : serializer.convert(value));
        }
        long interval = session.getMaxInactiveInterval().toMillis();
        boolean isIntervalKept = session.saved != null && session.saved.value().maxInactiveMs() == interval;
        return new Stored(
                base.createdUnixMs(),
                Math.max(base.accessedUnixMs(), session.getLastAccessedTime().toEpochMilli()),
                isIntervalKept ? base.maxInactiveMs() : interval,
                attributes);
    }

    @Override
    public void deleteById(String id) {
        client.delete(prefix + id);
    }
}
