package io.github.rushkv;

import static java.nio.charset.StandardCharsets.UTF_8;

import io.github.rushkv.RushKVException.ConditionFailed;
import java.time.Duration;
import java.util.ArrayList;
import java.util.HashMap;
import java.util.HashSet;
import java.util.List;
import java.util.Map;
import java.util.Optional;
import java.util.SequencedMap;
import java.util.Set;
import java.util.TreeMap;
import java.util.function.Function;
import java.util.function.Supplier;
import org.jspecify.annotations.Nullable;

/**
 * One run of the function of {@link RushKV#transact}, for one thread. Its reads see one state, and its own writes,
 * which take effect at the end. An exception of a read stands even if the function catches it. An entry that the
 * function has written has no ETag, version or revisions yet.
 */
public final class Transaction {
    private final Calls calls;
    private final long deadline;

    /** One for each read, and the required ones. */
    private final List<Condition> conditions = new ArrayList<>();

    private final Set<Condition> required = new HashSet<>();

    /** The results of the gets, without the function's writes. */
    private final Map<String, Optional<Entry>> stored = new HashMap<>();

    private final List<Op> writes = new ArrayList<>();
    private @Nullable RushKVException failure;
    private boolean hasConflict;
    private boolean hasEnded;

    private Transaction(Calls calls, long deadline) {
        this.calls = calls;
        this.deadline = deadline;
    }

    static <T extends @Nullable Object> T run(Calls calls, Function<Transaction, T> body) {
        long deadline = Time.now() + calls.timeout();
        for (int conflicts = 0; ; conflicts++) {
            long startedAt = Time.now();
            Transaction tx = new Transaction(calls, deadline);
            try {
                T result = body.apply(tx);
                tx.guarded(() -> tx.writes.isEmpty() && tx.required.isEmpty() ? List.of() : tx.execute(tx.writes));
                return result;
            } catch (RuntimeException error) {
                if (!tx.hasConflict) {
                    throw error;
                }
            } finally {
                tx.hasEnded = true;
            }
            long run = Time.now() - startedAt + 1;
            long spare = deadline - Time.now() - 2 * run;
            // A run that the deadline cuts short could leave its outcome unknown.
            if (spare < 0) {
                throw conflict();
            }
            // The more clients compete, the slower their runs are. Those who have waited longest try most often.
            Time.sleep(Time.jitter(Math.min(run << 2 * Math.min(conflicts, 2), spare / 4)));
        }
    }

    public Optional<Entry> get(String key) {
        return getMany(List.of(key)).getFirst();
    }

    /** Reads several keys with one call. */
    public List<Optional<Entry>> getMany(List<String> keys) {
        return guarded(() -> {
            List<String> missing = keys.stream()
                    .distinct()
                    .filter(key -> !stored.containsKey(key))
                    .toList();
            List<Outcome> results = missing.isEmpty()
                    ? List.of()
                    : execute(missing.stream().map(Op::get).toList());
            for (int at = 0; at < missing.size(); at++) {
                String key = missing.get(at);
                Optional<Entry> entry = results.get(at).entries().stream().findFirst();
                stored.put(key, entry);
                conditions.add(entry.map(found -> Condition.hasEtag(key, found.etag()))
                        .orElseGet(() -> Condition.absent(key)));
            }
            return keys.stream().map(key -> afterWrites(key, stored.get(key))).toList();
        });
    }

    /** Returns the first entries of a range, which must be within one tag, such as {@code {jobs}/}. */
    public List<Entry> scan(Keys keys, int limit) {
        return guarded(() -> {
            // Each delete may take away one of the entries.
            long deletes = writes.stream()
                    .filter(write -> "delete".equals(write.name) && keys.contains(write.key()))
                    .count();
            int asked = limit < 1 ? limit : Math.clamp(limit + deletes, 1, Integer.MAX_VALUE);
            List<Entry> found =
                    execute(List.of(Op.scan(keys, asked))).getFirst().entries();
            // Keys beyond the limit were not read, so they may change.
            Keys read = found.size() == asked ? keys.through(found.getLast().key()) : keys;
            long newest = found.stream().mapToLong(Entry::modRevision).max().orElse(0);
            conditions.add(Condition.unchanged(read, found.size(), newest));

            SequencedMap<String, Optional<Entry>> all = new TreeMap<>(Keys.ORDER);
            writes.stream().map(Op::key).filter(read::contains).forEach(key -> all.put(key, Optional.empty()));
            found.forEach(entry -> all.put(entry.key(), Optional.of(entry)));
            return all.entrySet().stream()
                    .flatMap(it -> afterWrites(it.getKey(), it.getValue()).stream())
                    .limit(limit)
                    .toList();
        });
    }

    /**
     * If this does not hold, the function does not run again, and the transaction fails with {@link ConditionFailed}.
     */
    public void require(Condition condition) {
        checkRunning();
        conditions.add(condition);
        required.add(condition);
    }

    /** Makes any write at the end of the transaction. */
    public void write(Op write) {
        checkRunning();
        writes.add(write);
    }

    public void put(String key, byte[] value) {
        write(Op.put(key, value));
    }

    public void put(String key, String value) {
        write(Op.put(key, value));
    }

    public void delete(String key) {
        write(Op.delete(key));
    }

    /** This does not read the counter, so it causes no conflict. */
    public void add(String key, long delta) {
        write(Op.add(key, delta));
    }

    private void checkRunning() {
        if (hasEnded) {
            throw new IllegalStateException("the transaction has ended; use it only in its function");
        }
    }

    private <T> T guarded(Supplier<T> work) {
        checkRunning();
        if (failure != null) {
            throw failure;
        }
        try {
            return work.get();
        } catch (RushKVException error) {
            failure = error;
            throw error;
        }
    }

    /** Each call also checks the earlier reads, so that the function never sees a state that did not exist. */
    private List<Outcome> execute(List<Op> operations) {
        TxnResult result = calls.withTimeout(deadline - Time.now()).txn(conditions, operations, List.of());
        if (result.succeeded()) {
            return result.results();
        }
        hasConflict = !required.contains(conditions.get(result.failedCondition().orElseThrow()));
        throw hasConflict ? conflict() : new ConditionFailed("a required condition does not hold; nothing was written");
    }

    private static ConditionFailed conflict() {
        return new ConditionFailed("others have changed what the transaction read; nothing was written");
    }

    /** Returns what the writes make of an entry. Their preconditions are left to the commit. */
    private Optional<Entry> afterWrites(String key, Optional<Entry> before) {
        Optional<Entry> entry = before;
        for (Op write : writes.stream().filter(write -> write.key().equals(key)).toList()) {
            Optional<Duration> kept = entry.flatMap(Entry::ttl);
            Optional<Duration> ttl = write.fields.optional("ttl_ms").map(millis -> Duration.ofMillis(millis.asLong()));
            entry = switch (write.name) {
                case "put" -> written(key, write.value, write.fields.has("keep_ttl") ? kept : ttl);
                case "add" ->
                    written(key, sum(entry, write.fields.path("delta").asLong()), entry.isPresent() ? kept : ttl);
                case "touch" -> entry.flatMap(touched -> written(key, touched.value(), ttl));
                case "delete" -> Optional.empty();
                default -> entry;
            };
        }
        return entry;
    }

    private static Optional<Entry> written(String key, byte[] value, Optional<Duration> ttl) {
        return Optional.of(new Entry(key, value.clone(), "", 0, 0, 0, ttl));
    }

    private static byte[] sum(Optional<Entry> counter, long delta) {
        try {
            long before = Long.parseLong(counter.map(Entry::text).orElse("0"));
            return Long.toString(Math.addExact(before, delta)).getBytes(UTF_8);
        } catch (NumberFormatException | ArithmeticException _) {
            throw new ConditionFailed("nothing was added: the value or the sum is not a 64-bit integer");
        }
    }
}
