package io.github.rushkv;

import static java.nio.charset.StandardCharsets.UTF_8;

import io.github.rushkv.RushKVException.BatchFailed;
import java.io.BufferedReader;
import java.io.FileDescriptor;
import java.io.FileOutputStream;
import java.io.InputStreamReader;
import java.io.PrintStream;
import java.time.Duration;
import java.util.ArrayDeque;
import java.util.ArrayList;
import java.util.Arrays;
import java.util.Deque;
import java.util.HashMap;
import java.util.Iterator;
import java.util.List;
import java.util.Locale;
import java.util.Map;
import java.util.Optional;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.TimeUnit;
import java.util.function.Supplier;
import java.util.logging.Handler;
import java.util.logging.LogRecord;
import java.util.logging.Logger;
import java.util.stream.IntStream;
import tools.jackson.databind.JsonNode;

/** Runs the requests of the shared scenarios. clients/scenarios/README.md describes them. */
final class Driver extends Handler implements CallHook {
    private static final int LINES_MAX = 1000;
    private static final Logger LOGGER = Logger.getLogger("io.github.rushkv");
    private static final PrintStream OUT = new PrintStream(new FileOutputStream(FileDescriptor.out), true, UTF_8);

    private final Map<Integer, Object> handles = new ConcurrentHashMap<>();
    private final Deque<String> logs = new ArrayDeque<>();
    private final Deque<String> calls = new ArrayDeque<>();
    private final RushKV client = RushKV.builder().onCall(this).build();

    static void main() {
        Driver driver = new Driver();
        LOGGER.setUseParentHandlers(false);
        LOGGER.addHandler(driver);
        new BufferedReader(new InputStreamReader(System.in, UTF_8))
                .lines()
                .forEach(line -> Thread.startVirtualThread(() -> driver.respond(Json.MAPPER.readTree(line))));
    }

    private void respond(JsonNode request) {
        Thread thread = Thread.currentThread();
        request.optional("cancel_after")
                .ifPresent(time ->
                        Time.TIMER.schedule(thread::interrupt, seconds(time).toNanos(), TimeUnit.NANOSECONDS));
        Map<String, Object> response = new HashMap<>(Map.of("id", request.path("id")));
        try {
            response.put("ok", run(request, client.withTimeout(seconds(request.path("timeout")))));
        } catch (Exception error) {
            response.put("error", Thread.interrupted() ? "cancelled" : kindOf(error));
            response.put("message", error + " " + Arrays.toString(error.getStackTrace()));
        }
        OUT.println(Json.MAPPER.writeValueAsString(response));
    }

    private Object run(JsonNode request, RushKV kv) throws Exception {
        String key = request.path("key").asString("");
        Keys prefix = Keys.prefix(request.path("prefix").asString(""));
        Keys range = Keys.range(
                request.path("start").asString(""), request.path("end").asString(""));
        Reads reads = request.path("stale").asBoolean(false) ? kv.stale() : kv;
        int handle = request.path("handle").asInt(Integer.MIN_VALUE);
        Object opened = handles.get(handle);
        return switch (request.path("op").asString()) {
            case "get" -> text((opened instanceof Snapshot snapshot ? snapshot : kv).get(key));
            case "put" -> kv.write(writeOf("put", request)).etag();
            case "add" -> kv.add(key, 1);
            case "write" -> kv.write(writeOf(request.path("write"))).etag();
            case "batch" -> batch(kv, writesOf(request.path("then")));
            case "txn" -> {
                var when = request.path("when")
                        .valueStream()
                        .map(Driver::conditionOf)
                        .toList();
                yield kv.txn(when, writesOf(request.path("then")), writesOf(request.path("otherwise")))
                        .succeeded();
            }
            case "record" ->
                (request.has("ttl") ? kv.getAndTouch(key, seconds(request.path("ttl"))) : reads.get(key))
                        .map(Driver::describe)
                        .orElse(null);
            case "get_many" -> texts(kv.getMany(strings(request.path("keys"))));
            case "list" ->
                reads.scan(range, optionsOf(request, ScanOption.values()).toArray(ScanOption[]::new))
                        .limit(request.path("limit").asLong(Long.MAX_VALUE))
                        .map(entry -> List.of(entry.key(), entry.text()))
                        .toList();
            case "count" -> numbers(kv.count(range));
            case "count_by_prefix" -> {
                Map<String, Object> counts = new HashMap<>();
                kv.countByPrefix(
                                prefix.start,
                                request.path("separator").asString(),
                                request.path("depth").asInt())
                        .forEach((name, count) -> counts.put(name, numbers(count)));
                yield counts;
            }
            case "delete_range" -> kv.deleteRange(range);
            case "begin_deletion" -> kv.beginDeletion(range).chars().toArray();
            case "resume_deletion" -> {
                int[] token = request.path("token")
                        .valueStream()
                        .mapToInt(JsonNode::asInt)
                        .toArray();
                yield kv.finishDeletion(range, new String(token, 0, token.length));
            }
            case "transfer" ->
                kv.transactAndGet(tx -> transfer(
                        tx, request.path("from").asString(), request.path("to").asString()));
            case "take" -> kv.transactAndGet(tx -> take(tx, prefix, key));
            case "transact" -> kv.transactAndGet(tx -> runSteps(tx, request.path("steps"), (Lock) opened));
            case "snapshot" -> open(handle, kv.snapshot(prefix));
            case "audit" -> {
                try (Snapshot own = opened == null ? kv.snapshot(prefix) : null) {
                    yield audit(own == null ? (Snapshot) opened : own, prefix);
                }
            }
            case "scan" -> {
                Iterator<Entry> entries = kv.scan(prefix).iterator();
                entries.next();
                yield open(handle, entries);
            }
            case "finish_scan" -> {
                int[] count = {0};
                ((Iterator<?>) opened).forEachRemaining(_ -> count[0]++);
                yield count[0];
            }
            case "watch" -> {
                String position = request.optional("position_of")
                        .map(it -> ((Watch) handles.get(it.asInt())).position())
                        .orElse("");
                open(
                        handle,
                        kv.resumeWatch(
                                prefix,
                                position,
                                optionsOf(request, WatchOption.values()).toArray(WatchOption[]::new)));
                yield request.optional("then_put")
                        .map(it -> kv.put(it.asString(), "").etag())
                        .orElse(null);
            }
            case "next" -> describe(((Watch) opened).iterator().next());
            case "live_map" -> open(handle, kv.liveMap(prefix));
            case "lookup" -> text(((LiveMap) opened).get(key));
            case "lock" -> {
                Lock lock = lock(kv, key, request);
                open(handle, lock);
                yield lock.fencingToken();
            }
            case "register" ->
                open(handle, kv.register(key, request.path("value").asString(), seconds(request.path("ttl"))));
            case "held" -> opened instanceof Lock lock ? lock.isHeld() : ((Registration) opened).isRegistered();
            case "losses" -> ((Registration) opened).losses();
            case "close" -> {
                ((AutoCloseable) handles.remove(handle)).close();
                yield null;
            }
            case "logs" -> copyOf(logs);
            case "calls" -> copyOf(calls);
            default -> throw new IllegalArgumentException(request.toString());
        };
    }

    private Object open(int handle, Object value) {
        handles.put(handle, value);
        return null;
    }

    private static Lock lock(RushKV kv, String key, JsonNode request) {
        LockOptions withTtl = LockOptions.DEFAULT.withTtl(seconds(request.path("ttl")));
        LockOptions options = request.optional("value")
                .map(it -> withTtl.withValue(it.asString()))
                .orElse(withTtl);
        return request.has("wait")
                ? kv.tryLock(key, seconds(request.path("wait")), options)
                        .orElseThrow(() -> new RushKVException.ConditionFailed("taken"))
                : kv.lock(key, options);
    }

    private static List<String> batch(RushKV kv, List<Op> writes) {
        try {
            return kv.batch(writes).stream().map(_ -> "ok").toList();
        } catch (BatchFailed failed) {
            var failures = failed.failures();
            return IntStream.range(0, writes.size())
                    .mapToObj(at -> failures.containsKey(at) ? kindOf(failures.get(at)) : "ok")
                    .toList();
        }
    }

    private static Object transfer(Transaction tx, String from, String to) {
        var balances = tx.getMany(List.of(from, to)).stream()
                .map(it -> Long.parseLong(it.map(Entry::text).orElse("0")))
                .toList();
        tx.put(from, Long.toString(balances.getFirst() - 1));
        tx.put(to, Long.toString(balances.getLast() + 1));
        return null;
    }

    private static String take(Transaction tx, Keys jobs, String counter) {
        for (Entry job : tx.scan(jobs, 1)) {
            tx.delete(job.key());
            tx.add(counter, 1);
            return job.key();
        }
        return null;
    }

    private static List<Object> runSteps(Transaction tx, JsonNode steps, Lock lock) {
        if (lock != null) {
            tx.require(lock.condition());
        }
        List<Object> reads = new ArrayList<>();
        for (JsonNode step : steps) {
            List<String> words = strings(step);
            try {
                switch (words.getFirst()) {
                    case "get" -> reads.add(texts(tx.getMany(words.subList(1, words.size()))));
                    case "scan" ->
                        reads.add(tx.scan(Keys.prefix(words.get(1)), 2).stream()
                                .map(Entry::text)
                                .toList());
                    case "put" -> tx.put(words.get(1), words.get(2));
                    case "add" -> tx.add(words.get(1), 1);
                    default -> tx.delete(words.get(1));
                }
            } catch (RushKVException _) {
                reads.add(List.of());
            }
        }
        return reads;
    }

    private static List<List<String>> audit(Snapshot snapshot, Keys keys) {
        List<Entry> scanned = snapshot.scan(keys).toList();
        var fetched = snapshot.getMany(scanned.stream().map(Entry::key).toList());
        return List.of(scanned.stream().map(Entry::text).toList(), texts(fetched));
    }

    private static Object describe(Entry entry) {
        long ttl = entry.ttl().map(Duration::toSeconds).orElse(0L);
        return Map.of(
                "value", entry.text(), "etag", entry.etag(), "create_revision", entry.createRevision(), "ttl", ttl);
    }

    private static Object describe(WatchEvent event) {
        return switch (event) {
            case WatchEvent.Change(var kind, var entry, var _) ->
                List.of(kind.name().toLowerCase(Locale.ROOT), entry.key(), entry.text());
            case WatchEvent.Synced _ -> List.of("synced", "", "");
            case WatchEvent.Reset _ -> throw new RushKVException("RESET", "reset", null);
            case WatchEvent.Outage(var cause) -> throw cause;
        };
    }

    private static List<Op> writesOf(JsonNode list) {
        return list.valueStream().map(Driver::writeOf).toList();
    }

    private static Op writeOf(JsonNode write) {
        return writeOf(write.path("kind").asString(), write);
    }

    private static Op writeOf(String kind, JsonNode write) {
        String key = write.path("key").asString();
        Op op = switch (kind) {
            case "put" -> Op.put(key, write.path("value").asString());
            case "add" -> Op.add(key, write.path("delta").asLong());
            case "touch" -> Op.touch(key, seconds(write.path("ttl")));
            case "persist" -> Op.persist(key);
            default -> Op.delete(key);
        };
        op = write.has("ttl") ? op.ttl(seconds(write.path("ttl"))) : op;
        op = write.has("keep_ttl") ? op.keepTtl() : op;
        String test = write.path("if").asString("");
        return switch (test) {
            case "" -> op;
            case "absent" -> op.ifAbsent();
            case "exists" -> op.ifExists();
            default -> op.ifEtag(test);
        };
    }

    private static Condition conditionOf(JsonNode json) {
        List<String> words = strings(json);
        return switch (words.getFirst()) {
            case "exists" -> Condition.exists(words.get(1));
            case "absent" -> Condition.absent(words.get(1));
            case "value" -> Condition.hasValue(words.get(1), words.get(2));
            case "etag" -> Condition.hasEtag(words.get(1), words.get(2));
            default -> Condition.hasCreateRevision(words.get(1), Long.parseLong(words.get(2)));
        };
    }

    private static <E extends Enum<E>> List<E> optionsOf(JsonNode request, E[] all) {
        return Arrays.stream(all)
                .filter(it -> request.path(it.name().toLowerCase(Locale.ROOT)).asBoolean(false))
                .toList();
    }

    private static String kindOf(Exception error) {
        return switch (error) {
            case RushKVException.InvalidArgument _ -> "invalid";
            case RushKVException.AccessDenied _ -> "denied";
            case RushKVException.ConditionFailed _ -> "condition";
            case RushKVException.Unavailable _ -> "unavailable";
            case RushKVException.OutcomeUnknown _ -> "unknown";
            case RushKVException.SnapshotExpired _ -> "expired";
            case RushKVException.LockLost _ -> "lost";
            case RushKVException other when other.is("RESET") -> "reset";
            default -> "bug";
        };
    }

    private static Duration seconds(JsonNode number) {
        return Duration.ofNanos((long) (number.asDouble() * 1e9));
    }

    private static List<String> strings(JsonNode list) {
        return list.valueStream().map(JsonNode::asString).toList();
    }

    private static List<Long> numbers(Count count) {
        return List.of(count.keys(), count.bytes());
    }

    private static String text(Optional<Entry> entry) {
        return entry.map(Entry::text).orElse(null);
    }

    private static List<String> texts(List<Optional<Entry>> entries) {
        return entries.stream().map(Driver::text).toList();
    }

    private static synchronized List<String> copyOf(Deque<String> lines) {
        return List.copyOf(lines);
    }

    private static synchronized void keep(Deque<String> lines, String line) {
        lines.add(line);
        if (lines.size() > LINES_MAX) {
            lines.remove();
        }
    }

    @Override
    public <T> T around(String operation, String key, Supplier<T> call) {
        keep(calls, operation);
        return call.get();
    }

    @Override
    public void publish(LogRecord line) {
        keep(logs, line.getMessage());
    }

    @Override
    public void flush() {
        // The lines stay in memory.
    }

    @Override
    public void close() {
        // The lines stay in memory.
    }
}
