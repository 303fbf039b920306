package io.github.rushkv;

import io.github.rushkv.RushKVException.InvalidArgument;
import java.time.Duration;
import java.util.List;
import java.util.function.Consumer;
import tools.jackson.databind.node.ObjectNode;

/**
 * An operation with its options, such as {@code Op.put("a", "1").ttl(Duration.ofMinutes(5)).ifAbsent()}. It is
 * immutable. A write takes one precondition, and fails with {@link RushKVException.ConditionFailed} unless that holds.
 */
public final class Op {
    private static final byte[] NO_VALUE = new byte[0];

    /** Its name in the API. */
    final String name;

    /** All fields other than the value. Nobody changes them. */
    final ObjectNode fields;

    final byte[] value;

    private Op(String name, ObjectNode fields, byte[] value) {
        this.name = name;
        this.fields = fields;
        this.value = value;
    }

    private static Op on(String name, String key, byte[] value, Consumer<ObjectNode> more) {
        ObjectNode fields = Json.object().put("key", Json.checkKey(key));
        more.accept(fields);
        return new Op(name, fields, value);
    }

    /** Sets a key. Without {@link #ttl} and {@link #keepTtl}, it never expires. */
    public static Op put(String key, byte[] value) {
        return on("put", key, Json.copyOfValue(value), _ -> {});
    }

    /** Sets a key to text in UTF-8. */
    public static Op put(String key, String value) {
        return put(key, Json.utf8(value));
    }

    public static Op delete(String key) {
        return on("delete", key, NO_VALUE, _ -> {});
    }

    /** Adds to a counter, which is decimal text. A missing key counts as 0. */
    public static Op add(String key, long delta) {
        return on("add", key, NO_VALUE, fields -> fields.put("delta", delta));
    }

    /** Makes an existing key expire after this time. */
    public static Op touch(String key, Duration ttl) {
        return on("touch", key, NO_VALUE, fields -> fields.put("ttl_ms", Json.ttlMillis(ttl)));
    }

    /** Removes the time to live of a key. */
    public static Op persist(String key) {
        return on("touch", key, NO_VALUE, fields -> fields.put("persist", true));
    }

    /** Reads a key in a transaction. */
    public static Op get(String key) {
        return on("get", key, NO_VALUE, _ -> {});
    }

    /** Reads the first entries of a range in a transaction. It must be within one tag, such as {@code {jobs}/}. */
    public static Op scan(Keys keys, int limit, ScanOption... options) {
        if (limit < 1) {
            throw new InvalidArgument("the limit is " + limit + "; use at least 1");
        }
        return new Op("scan", scanFields(keys, options).put("limit", limit), NO_VALUE);
    }

    static ObjectNode scanFields(Keys keys, ScanOption... options) {
        List<ScanOption> given = List.of(options);
        return keys.toRange()
                .put("keys_only", given.contains(ScanOption.KEYS_ONLY))
                .put("reverse", given.contains(ScanOption.REVERSE));
    }

    /** Makes the key of a put expire after this time, or that of an addition if it creates it. */
    public Op ttl(Duration ttl) {
        return new Op(name, fields.deepCopy().put("ttl_ms", Json.ttlMillis(ttl)), value);
    }

    /** Lets a put keep the time at which the key expires. */
    public Op keepTtl() {
        return new Op(name, fields.deepCopy().put("keep_ttl", true), value);
    }

    public Op ifAbsent() {
        return onlyIf(Json.object().put("absent", true));
    }

    public Op ifExists() {
        return onlyIf(Json.object().put("exists", true));
    }

    /** Requires that the key still has the value with this ETag. */
    public Op ifEtag(String etag) {
        return onlyIf(Json.object().put("etag", Json.checkEtag(etag)));
    }

    private Op onlyIf(ObjectNode precondition) {
        if (fields.has("precondition")) {
            throw new InvalidArgument("a write takes only one of ifAbsent, ifExists and ifEtag");
        }
        return new Op(name, fields.deepCopy().set("precondition", precondition), value);
    }

    String key() {
        return fields.path("key").asString("");
    }

    boolean isRead() {
        return "get".equals(name) || "scan".equals(name);
    }

    ObjectNode toJson() {
        return Json.object().set(name, "put".equals(name) ? fields.deepCopy().put("value_base64", value) : fields);
    }
}
