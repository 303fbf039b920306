package io.github.rushkv.spring;

import io.github.rushkv.Entry;
import io.github.rushkv.Op;
import java.time.Duration;
import java.util.Map;
import tools.jackson.databind.json.JsonMapper;

/**
 * The value of a session's key, in JSON. A time to live pauses during an outage, so the times here decide when it ends.
 *
 * @param maxInactiveMs negative if the session never ends
 */
record Stored(long createdUnixMs, long accessedUnixMs, long maxInactiveMs, Map<String, byte[]> attributes) {
    static Stored of(Entry entry) {
        return JsonMapper.shared().readValue(entry.value(), Stored.class);
    }

    Op toPut(String key) {
        Op put = Op.put(key, JsonMapper.shared().writeValueAsBytes(this));
        long left = accessedUnixMs + maxInactiveMs - System.currentTimeMillis();
        return maxInactiveMs < 0 ? put : put.ttl(Duration.ofMillis(Math.max(1, left)));
    }
}
