package io.github.rushkv;

import java.util.List;
import java.util.stream.Stream;
import tools.jackson.databind.JsonNode;

/**
 * The result of a write, or of a read in a transaction.
 *
 * @param etag the ETag after a put, an addition or a touch; otherwise, it is empty
 * @param revision the revision of a write
 * @param existed whether a delete or a touch has found its key
 * @param sum the value after an addition
 * @param entries what a get or a scan has found
 */
public record Outcome(String etag, long revision, boolean existed, long sum, List<Entry> entries) {
    static Outcome of(JsonNode json) {
        Stream<JsonNode> records = Stream.concat(
                json.optional("record").stream(), json.path("records").valueStream());
        return new Outcome(
                json.path("etag").asString(""),
                json.path("revision").asLong(0),
                json.path("existed").asBoolean(false),
                json.path("value").asLong(0),
                records.map(Entry::of).toList());
    }
}
