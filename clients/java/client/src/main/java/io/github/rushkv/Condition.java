package io.github.rushkv;

import tools.jackson.databind.node.ObjectNode;

/** A condition of a transaction. */
public final class Condition {
    final ObjectNode json;

    private Condition(ObjectNode json) {
        this.json = json;
    }

    public static Condition exists(String key) {
        return new Condition(on(key).put("exists", true));
    }

    public static Condition absent(String key) {
        return new Condition(on(key).put("absent", true));
    }

    public static Condition hasEtag(String key, String etag) {
        return new Condition(on(key).put("etag", Json.checkEtag(etag)));
    }

    public static Condition hasValue(String key, byte[] value) {
        return new Condition(on(key).put("value_base64", Json.copyOfValue(value)));
    }

    public static Condition hasValue(String key, String value) {
        return hasValue(key, Json.utf8(value));
    }

    /** A missing key has the revision 0. */
    public static Condition hasCreateRevision(String key, long revision) {
        return new Condition(on(key).put("create_revision", revision));
    }

    /** The range still has this many entries, and none is newer than the revision. */
    static Condition unchanged(Keys keys, int count, long revision) {
        return new Condition(Json.object()
                .set("unchanged", keys.toRange().put("count", count).put("revision", revision)));
    }

    private static ObjectNode on(String key) {
        return Json.object().put("key", Json.checkKey(key));
    }
}
