package io.github.rushkv;

import java.util.Collections;
import java.util.Iterator;
import java.util.List;
import java.util.Optional;
import java.util.Spliterator;
import java.util.Spliterators;
import java.util.function.Consumer;
import java.util.stream.Stream;
import java.util.stream.StreamSupport;
import tools.jackson.databind.JsonNode;
import tools.jackson.databind.node.ObjectNode;

/** The reads that a client, its stale view and a snapshot have in common. */
public sealed class Reads permits RushKV, Snapshot {
    /** A stream does not say how much of it will be used, so its first page is small. */
    private static final int PAGE_FIRST = 128;

    private static final int PAGE_MAX = 1024;

    final Calls calls;
    final CallHook hook;

    Reads(Calls calls, CallHook hook) {
        this.calls = calls;
        this.hook = hook;
    }

    /** Returns nothing if the key does not exist. */
    public Optional<Entry> get(String key) {
        return hook.around("get", key, () -> calls.get(key));
    }

    /** Returns one result for each key. Except in a snapshot, they are not from one instant. */
    public List<Optional<Entry>> getMany(List<String> keys) {
        return hook.around("get_many", null, () -> calls.getMany(keys));
    }

    /**
     * Returns the entries of a range in the order of their keys. The stream reads page by page, and need not be closed.
     */
    public Stream<Entry> scan(Keys keys, ScanOption... options) {
        return StreamSupport.stream(new Pages(Op.scanFields(keys, options)), false);
    }

    private final class Pages extends Spliterators.AbstractSpliterator<Entry> {
        private final ObjectNode fields;
        private Iterator<JsonNode> records = Collections.emptyIterator();
        private String token = "";
        private boolean hasMore = true;

        Pages(ObjectNode fields) {
            super(Long.MAX_VALUE, Spliterator.ORDERED | Spliterator.NONNULL);
            this.fields = fields;
        }

        @Override
        public boolean tryAdvance(Consumer<? super Entry> action) {
            while (!records.hasNext() && hasMore) {
                int limit = token.isEmpty() ? PAGE_FIRST : PAGE_MAX;
                JsonNode page = hook.around("scan", null, () -> calls.scanPage(fields, limit, token));
                records = page.path("records").iterator();
                token = page.path("page_token").asString("");
                hasMore = !token.isEmpty();
            }
            boolean hasNext = records.hasNext();
            if (hasNext) {
                action.accept(Entry.of(records.next()));
            }
            return hasNext;
        }
    }
}
