package io.github.rushkv;

import tools.jackson.databind.JsonNode;

/**
 * How much a range holds.
 *
 * @param bytes the size of the keys and their values
 */
public record Count(long keys, long bytes) {
    static Count of(JsonNode json) {
        return new Count(
                json.path("key_count").asLong(), json.path("data_bytes").asLong());
    }

    Count plus(Count other) {
        return new Count(keys + other.keys, bytes + other.bytes);
    }
}
