package io.github.rushkv;

import java.time.Duration;
import org.jspecify.annotations.Nullable;

/** The options of a lock, such as {@code LockOptions.DEFAULT.withTtl(Duration.ofSeconds(30))}. They are immutable. */
public final class LockOptions {
    /** Ten seconds outlast the failure of a node. The value names this process. */
    public static final LockOptions DEFAULT = new LockOptions(10_000, null);

    final long ttl;
    final byte @Nullable [] value;

    private LockOptions(long ttl, byte @Nullable [] value) {
        this.ttl = ttl;
        this.value = value;
    }

    /** Sets how long the lock outlives a process that has died. */
    public LockOptions withTtl(Duration time) {
        return new LockOptions(Json.ttlMillis(time), value);
    }

    /** Sets the value of the lock's key, such as the address of a leader. */
    public LockOptions withValue(String text) {
        return new LockOptions(ttl, Json.copyOfValue(Json.utf8(text)));
    }
}
