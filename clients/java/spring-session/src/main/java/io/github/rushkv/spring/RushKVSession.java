package io.github.rushkv.spring;

import java.time.Duration;
import java.time.Instant;
import java.util.HashSet;
import java.util.Set;
import org.jspecify.annotations.Nullable;
import org.springframework.session.MapSession;
import org.springframework.session.Session;

/** A session that knows what its request has changed, so that saving it keeps the changes of other requests. */
public final class RushKVSession implements Session {
    private final RushKVSessionRepository repository;
    private final MapSession state;
    final Set<String> changedAttributes = new HashSet<>();

    /** Null until the session has been in the store. */
    @Nullable
    Saved saved;

    /** What this process last read or wrote. The ETag is null if others may have changed the key since. */
    record Saved(String id, @Nullable String etag, Stored value) {}

    RushKVSession(RushKVSessionRepository repository, MapSession state, @Nullable Saved saved) {
        this.repository = repository;
        this.state = state;
        this.saved = saved;
    }

    @Override
    public String getId() {
        return state.getId();
    }

    @Override
    public String changeSessionId() {
        String id = state.changeSessionId();
        // A logout deletes the session by its new id, so the key must not stay under the old one until the request
        // ends.
        if (saved != null) {
            repository.save(this);
        }
        return id;
    }

    @Override
    public <T> @Nullable T getAttribute(String name) {
        return state.getAttribute(name);
    }

    @Override
    public Set<String> getAttributeNames() {
        return state.getAttributeNames();
    }

    @Override
    public void setAttribute(String name, @Nullable Object value) {
        state.setAttribute(name, value);
        changedAttributes.add(name);
    }

    @Override
    public void removeAttribute(String name) {
        setAttribute(name, null);
    }

    @Override
    public Instant getCreationTime() {
        return state.getCreationTime();
    }

    @Override
    public void setLastAccessedTime(Instant time) {
        state.setLastAccessedTime(time);
    }

    @Override
    public Instant getLastAccessedTime() {
        return state.getLastAccessedTime();
    }

    @Override
    public void setMaxInactiveInterval(Duration interval) {
        state.setMaxInactiveInterval(interval);
    }

    @Override
    public Duration getMaxInactiveInterval() {
        return state.getMaxInactiveInterval();
    }

    @Override
    public boolean isExpired() {
        return state.isExpired();
    }
}
