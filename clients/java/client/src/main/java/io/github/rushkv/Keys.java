package io.github.rushkv;

import static java.nio.charset.StandardCharsets.UTF_8;

import java.util.Arrays;
import java.util.Comparator;
import tools.jackson.databind.node.ObjectNode;

/** A range of keys, in the order of their bytes in UTF-8. */
public final class Keys {
    /** This differs from the order of Java's strings. */
    static final Comparator<String> ORDER = Comparator.comparing(key -> key.getBytes(UTF_8), Arrays::compareUnsigned);

    private enum Form {
        KEY,
        PREFIX,
        RANGE
    }

    private final Form form;
    final String start;
    private final byte[] end;

    private Keys(Form form, String start, byte[] end) {
        this.form = form;
        this.start = Json.checkText("the range", start);
        this.end = end;
    }

    public static Keys all() {
        return prefix("");
    }

    public static Keys key(String key) {
        return new Keys(Form.KEY, Json.checkKey(key), after(key));
    }

    public static Keys prefix(String prefix) {
        return new Keys(Form.PREFIX, prefix, new byte[0]);
    }

    /** Returns the keys from {@code start} up to, but without, {@code end}. If that is empty, the range has no end. */
    public static Keys range(String start, String end) {
        return new Keys(Form.RANGE, start, Json.checkText("the range", end).getBytes(UTF_8));
    }

    /** Returns the part of these keys that ends with {@code last}. */
    Keys through(String last) {
        return new Keys(Form.RANGE, start, after(last));
    }

    /** Returns the lowest key after this one. The end of a range can't be longer than a key. */
    private static byte[] after(String key) {
        byte[] bytes = key.getBytes(UTF_8);
        if (bytes.length < Json.KEY_BYTES_MAX) {
            return Arrays.copyOf(bytes, bytes.length + 1);
        }
        bytes[bytes.length - 1]++;
        return bytes;
    }

    boolean contains(String key) {
        return form == Form.PREFIX
                ? key.startsWith(start)
                : ORDER.compare(start, key) <= 0
                        && (end.length == 0 || Arrays.compareUnsigned(key.getBytes(UTF_8), end) < 0);
    }

    ObjectNode toRange() {
        return form == Form.PREFIX
                ? Json.object().put("prefix", start)
                : Json.object().put("start", start).put("end_base64", end);
    }

    /** Watches and snapshots have a cheaper form for one key. */
    ObjectNode toKeyOrRange() {
        return form == Form.KEY ? Json.object().put("key", start) : toRange();
    }

    @Override
    public String toString() {
        return toKeyOrRange().toString();
    }
}
