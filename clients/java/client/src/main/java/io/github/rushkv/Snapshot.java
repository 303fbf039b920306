package io.github.rushkv;

import io.github.rushkv.Caller.Effect;
import io.github.rushkv.RushKVException.InvalidArgument;
import io.github.rushkv.RushKVException.SnapshotExpired;
import java.lang.ref.WeakReference;
import java.util.Arrays;
import java.util.Map;
import tools.jackson.databind.node.ObjectNode;

/** Some keys as they were at one instant. Reads fail with {@link SnapshotExpired} once it has ended. */
public final class Snapshot extends Reads implements AutoCloseable {
    /** A snapshot ends after 30 s without a read. */
    private static final long RENEWAL_INTERVAL = 5000;

    private static final long CLOSE_TIMEOUT = 1000;

    private final Thread renewer;

    private Snapshot(Calls calls, CallHook hook, String key) {
        super(calls, hook);
        var self = new WeakReference<>(this);
        renewer = Thread.startVirtualThread(() -> renew(calls, key, self));
    }

    static Snapshot open(Calls calls, CallHook hook, Keys... keys) {
        if (keys.length == 0) {
            throw new InvalidArgument("the snapshot has no keys; for all keys, pass Keys.all()");
        }
        ObjectNode message = Json.object();
        Arrays.stream(keys).map(Keys::toKeyOrRange).forEach(message.putArray("ranges")::add);
        String id = calls.json("POST", "/v1/snapshot", Effect.READ, message)
                .path("snapshot")
                .asString();
        return new Snapshot(
                calls.withSource(Map.of("snapshot", id)), hook, keys[0].start.isEmpty() ? "\0" : keys[0].start);
    }

    /** A snapshot that was dropped without being closed is left to end. */
    private static void renew(Calls calls, String key, WeakReference<Snapshot> snapshot) {
        FailureLog log = new FailureLog("renewing a snapshot");
        while (snapshot.get() != null) {
            try {
                Time.sleep(RENEWAL_INTERVAL);
                calls.get(key);
                log.succeeded();
            } catch (RushKVException error) {
                if (error.is("SNAPSHOT_EXPIRED", "INTERRUPTED", "CLOSED")) {
                    return;
                }
                log.failed(error);
            }
        }
    }

    /** Frees its memory in the cluster. */
    @Override
    public void close() {
        renewer.interrupt();
        try {
            calls.withTimeout(CLOSE_TIMEOUT)
                    .json("DELETE", "/v1/snapshot", Effect.READ, Json.MAPPER.valueToTree(calls.source()));
        } catch (RushKVException _) {
            // A snapshot also ends by itself.
        }
    }
}
