package io.github.rushkv;

import static java.nio.charset.StandardCharsets.UTF_8;

import java.time.Duration;
import java.util.Arrays;
import java.util.Optional;
import tools.jackson.databind.JsonNode;

/**
 * A key with its value. Two entries are equal if they are from the same write.
 *
 * @param etag names the write that has set this value
 * @param version the number of puts and additions since the key was created
 * @param ttl the time until the key expires, if it does
 */
public record Entry(
        String key,
        byte[] value,
        String etag,
        long version,
        long createRevision,
        long modRevision,
        Optional<Duration> ttl) {
    static Entry of(JsonNode json) {
        return new Entry(
                Json.textIn(json, "key"),
                Json.bytesIn(json, "value"),
                json.path("etag").asString(""),
                json.path("version").asLong(0),
                json.path("create_revision").asLong(0),
                json.path("mod_revision").asLong(0),
                json.optional("ttl_ms").map(millis -> Duration.ofMillis(millis.asLong())));
    }

    /** Returns the value as UTF-8. */
    public String text() {
        return new String(value, UTF_8);
    }

    @Override
    public boolean equals(Object other) {
        return other instanceof Entry entry
                && key.equals(entry.key)
                && etag.equals(entry.etag)
                && Arrays.equals(value, entry.value);
    }

    @Override
    public int hashCode() {
        return 31 * key.hashCode() + etag.hashCode();
    }

    /** Leaves out the value, which may be large or secret. */
    @Override
    public String toString() {
        return "Entry[" + key + ", " + value.length + " bytes, etag " + etag + "]";
    }
}
