package io.github.rushkv;

import static java.nio.charset.StandardCharsets.UTF_8;

import io.github.rushkv.RushKVException.InvalidArgument;
import java.time.Duration;
import java.util.Base64;
import java.util.HexFormat;
import java.util.Map;
import java.util.Objects;
import java.util.stream.Collectors;
import tools.jackson.databind.JsonNode;
import tools.jackson.databind.json.JsonMapper;
import tools.jackson.databind.node.ObjectNode;

/** Checks arguments, and converts them for the JSON of {@code docs/reference/openapi.json}. */
final class Json {
    static final JsonMapper MAPPER = JsonMapper.shared();
    static final int KEY_BYTES_MAX = 4096;
    private static final int VALUE_BYTES_MAX = 1 << 20;

    private Json() {}

    static ObjectNode object() {
        return MAPPER.createObjectNode();
    }

    static Map<String, String> strings(JsonNode object) {
        return object.propertyStream()
                .collect(Collectors.toUnmodifiableMap(
                        Map.Entry::getKey, field -> field.getValue().asString()));
    }

    /** Returns a field that is text, or else Base64. */
    static byte[] bytesIn(JsonNode object, String name) {
        return object.has(name)
                ? object.path(name).asString().getBytes(UTF_8)
                : Base64.getDecoder().decode(object.path(name + "_base64").asString(""));
    }

    static String textIn(JsonNode object, String name) {
        return object.has(name) ? object.path(name).asString() : new String(bytesIn(object, name), UTF_8);
    }

    /** A lone surrogate would become a question mark, so two keys could be the same one. */
    static String checkText(String what, String text) {
        if (Objects.requireNonNull(text, what)
                .codePoints()
                .anyMatch(point -> Character.getType(point) == Character.SURROGATE)) {
            throw new InvalidArgument(what + " has half of a surrogate pair; pass valid Unicode");
        }
        return text;
    }

    static byte[] utf8(String value) {
        return checkText("the value", value).getBytes(UTF_8);
    }

    static String checkKey(String key) {
        int bytes = checkText("the key", key).getBytes(UTF_8).length;
        if (bytes == 0 || bytes > KEY_BYTES_MAX) {
            throw new InvalidArgument("the key has " + bytes + " bytes; use 1 to " + KEY_BYTES_MAX);
        }
        return key;
    }

    /** The copy keeps all attempts at a write equal, even if the caller changes its array. */
    static byte[] copyOfValue(byte[] value) {
        if (value.length > VALUE_BYTES_MAX) {
            throw new InvalidArgument("the value has " + value.length + " bytes; the limit is " + VALUE_BYTES_MAX);
        }
        return value.clone();
    }

    static String checkEtag(String etag) {
        if (etag.length() != 16 || !etag.chars().allMatch(HexFormat::isHexDigit)) {
            throw new InvalidArgument("the ETag is \"" + etag + "\"; pass that of an entry or of a write");
        }
        return etag;
    }

    /** On the wire, 0 would mean for ever. */
    static long ttlMillis(Duration ttl) {
        long millis = Time.millis(ttl);
        if (millis < 1) {
            throw new InvalidArgument("the time to live is " + ttl + "; use at least a millisecond");
        }
        return millis;
    }
}
