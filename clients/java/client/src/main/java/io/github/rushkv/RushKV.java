package io.github.rushkv;

import io.github.rushkv.Lease.Kind;
import io.github.rushkv.Lease.Terms;
import io.github.rushkv.RushKVException.InvalidArgument;
import java.nio.file.Path;
import java.time.Duration;
import java.util.List;
import java.util.Map;
import java.util.Optional;
import java.util.SortedMap;
import java.util.TreeMap;
import java.util.function.Consumer;
import java.util.function.Function;
import java.util.function.Supplier;
import org.jspecify.annotations.Nullable;

/**
 * A client, which any number of threads can use. Create one for the whole process. It retries each call until its
 * timeout, on any node, and a write takes effect at most once. An interrupt ends a call. It logs to the
 * {@link System.Logger} named {@code io.github.rushkv}.
 */
public final class RushKV extends Reads implements AutoCloseable {
    private RushKV(Calls calls, CallHook hook) {
        super(calls, hook);
    }

    /** Returns a client for {@code $RUSHKV_URL}, else {@code $RUSHKV_SERVER}, else {@code localhost:8080}. */
    public static RushKV connect() {
        return builder().build();
    }

    /** Takes the URL that {@code rushkvctl user add} prints, or {@code host:port,host:port} without TLS. */
    public static RushKV connect(String url) {
        return builder().url(url).build();
    }

    public static Builder builder() {
        return new Builder();
    }

    /** Returns this client with another timeout. Closing either one closes both. */
    public RushKV withTimeout(Duration timeout) {
        return new RushKV(calls.withTimeout(checkTimeout(timeout)), hook);
    }

    /** Returns reads from any replica, which may lag behind, but need no majority. */
    public Reads stale() {
        return new Reads(calls.withSource(Map.of("consistency", "stale")), hook);
    }

    /** Reads a key, and makes it expire after this time. */
    public Optional<Entry> getAndTouch(String key, Duration ttl) {
        return hook.around("get", key, () -> {
            List<Outcome> results = calls.txn(List.of(), List.of(Op.touch(key, ttl), Op.get(key)), List.of())
                    .results();
            return results.isEmpty()
                    ? calls.get(key)
                    : results.getLast().entries().stream().findFirst();
        });
    }

    /** Makes any write, with its time to live and its precondition. */
    public Outcome write(Op write) {
        return hook.around(write.fields.has("persist") ? "persist" : write.name, write.key(), () -> calls.write(write));
    }

    public Outcome put(String key, byte[] value) {
        return write(Op.put(key, value));
    }

    /** Sets a key to text in UTF-8. */
    public Outcome put(String key, String value) {
        return write(Op.put(key, value));
    }

    /** Returns whether the key existed. */
    public boolean delete(String key) {
        return write(Op.delete(key)).existed();
    }

    /** Adds to a counter, which is decimal text, and returns the sum. A missing key counts as 0. */
    public long add(String key, long delta) {
        return write(Op.add(key, delta)).sum();
    }

    /**
     * Makes up to 4,096 writes, which are not all or nothing.
     *
     * @throws RushKVException.BatchFailed if only some of them fail
     */
    public List<Outcome> batch(List<Op> writes) {
        return hook.around("batch", null, () -> calls.batch(List.copyOf(writes)));
    }

    /** Counts a range. The timeout limits each step of about a second. */
    public Count count(Keys keys) {
        return hook.around("count", null, () -> calls.count(keys.toRange(), new TreeMap<>()));
    }

    /** Counts each key for the longest of its prefixes that adds the separator up to {@code depth} times. */
    public SortedMap<String, Count> countByPrefix(String prefix, String separator, int depth) {
        return hook.around("count", null, () -> {
            SortedMap<String, Count> prefixes = new TreeMap<>(Keys.ORDER);
            calls.count(
                    Keys.prefix(prefix).toRange().put("separator", separator).put("depth", depth), prefixes);
            return prefixes;
        });
    }

    /** Deletes a range in steps, and returns the number of keys. Keys that are written after it has begun are kept. */
    public long deleteRange(Keys keys) {
        return hook.around("delete_range", null, () -> calls.finishDeletion(keys, calls.beginDeletion(keys)));
    }

    /**
     * Deletes nothing yet. With the returned token, {@link #finishDeletion} can be repeated, also in another process.
     */
    public String beginDeletion(Keys keys) {
        return hook.around("delete_range", null, () -> calls.beginDeletion(keys));
    }

    /** Deletes the keys that were there at {@link #beginDeletion}, and returns their number. */
    public long finishDeletion(Keys keys, String token) {
        return hook.around("delete_range", null, () -> calls.finishDeletion(keys, token));
    }

    /** Tests conditions, and runs one of two lists of operations, all at one instant. */
    public TxnResult txn(List<Condition> when, List<Op> then, List<Op> otherwise) {
        return hook.around("txn", null, () -> calls.txn(when, then, otherwise));
    }

    /**
     * Runs a function as if no other client existed. It runs again if anything that it has read has changed, so it
     * should have no other effects. If it throws, nothing is written. The timeout covers all runs.
     */
    public void transact(Consumer<Transaction> body) {
        transactAndGet(tx -> {
            body.accept(tx);
            return tx;
        });
    }

    /** Like {@link #transact}, and returns the result of the last run. */
    public <T extends @Nullable Object> T transactAndGet(Function<Transaction, T> body) {
        return hook.around("transact", null, () -> Transaction.run(calls, body));
    }

    /** Keeps some keys readable as they are now. */
    public Snapshot snapshot(Keys... keys) {
        return hook.around("snapshot", null, () -> Snapshot.open(calls, hook, keys));
    }

    /** Returns once the watch has started, so it sees each later write. */
    public Watch watch(Keys keys, WatchOption... options) {
        return resumeWatch(keys, "", options);
    }

    /** Continues after the {@link Watch#position()} of an earlier watch of the same keys. */
    public Watch resumeWatch(Keys keys, String position, WatchOption... options) {
        return hook.around("watch", null, () -> Watch.open(calls, keys, position, List.of(options)));
    }

    /** Returns once the first copy is complete. */
    public LiveMap liveMap(Keys keys) {
        return hook.around("live_map", null, () -> LiveMap.open(calls, keys));
    }

    /**
     * Waits for a lock, which only one holder has at a time, in any process and language. Waiters get it in the order
     * of their arrival. The lock is the key {@code name}, and its waiters are keys below {@code name/line}.
     */
    public Lock lock(String name) {
        return lock(name, LockOptions.DEFAULT);
    }

    public Lock lock(String name, LockOptions options) {
        return tryLock(name, Duration.ofMillis(Time.FOREVER), options).orElseThrow();
    }

    /**
     * Like {@link #lock}, but returns nothing if someone else holds it for the whole wait. A wait of zero tries once.
     */
    public Optional<Lock> tryLock(String name, Duration wait) {
        return tryLock(name, wait, LockOptions.DEFAULT);
    }

    public Optional<Lock> tryLock(String name, Duration wait, LockOptions options) {
        return hook.around("lock", name, () -> new Waiter(calls, name, options, Time.millis(wait)).acquire());
    }

    /**
     * Sets a key that exists until you close the result or the client, such as the address of a service.
     *
     * @param ttl how long the key outlives this process; with less than 10 seconds, the failure of a node can cost it
     */
    public Registration register(String key, String value, Duration ttl) {
        return hook.around("register", key, () -> {
            var terms = new Terms(Kind.REGISTRATION, key, Json.utf8(value), Json.ttlMillis(ttl), false);
            // The put reports its own timeout first, with the cause.
            return new Registration(Lease.acquire(calls, terms, calls.timeout() + 100), calls.timeout());
        });
    }

    /** Ends all watches, and releases all locks and registrations. */
    @Override
    public void close() {
        Caller caller = calls.caller();
        caller.isClosing = true;
        caller.leases.forEach(Lease::giveUp);
        long deadline = Time.now() + calls.timeout();
        // A task that is being stopped closes its client, too, and the deletions still need the nodes.
        boolean wasInterrupted = Thread.interrupted();
        for (Lease lease : caller.leases) {
            try {
                lease.release(deadline - Time.now());
            } catch (RushKVException _) {
                // The key expires.
            }
        }
        caller.feeds.forEach(Feed::close);
        caller.nodes.close();
        if (wasInterrupted) {
            Thread.currentThread().interrupt();
        }
    }

    private static long checkTimeout(Duration timeout) {
        if (!timeout.isPositive()) {
            throw new InvalidArgument("the timeout is " + timeout + "; use a positive one");
        }
        return Math.max(1, Time.millis(timeout));
    }

    /**
     * The settings of a client. Without a URL, it also reads {@code $RUSHKV_TOKEN_FILE} and {@code $RUSHKV_CA_FILE}.
     */
    public static final class Builder {
        private @Nullable String url;
        private @Nullable Path tokenFile;
        private @Nullable Path caFile;
        private long timeout = 5000;
        private CallHook hook = new CallHook() {
            @Override
            public <T> T around(String operation, @Nullable String key, Supplier<T> call) {
                return call.get();
            }
        };

        private Builder() {}

        /** See {@link RushKV#connect(String)}. */
        public Builder url(String text) {
            url = text;
            return this;
        }

        /** Names a file with the token, which may be replaced while the client runs. */
        public Builder tokenFile(Path file) {
            tokenFile = file;
            return this;
        }

        /** Names a file with the certificate authorities to trust, if the URL has no {@code ca}. */
        public Builder caFile(Path file) {
            caFile = file;
            return this;
        }

        /** Limits each call, including its retries. The default is 5 seconds. */
        public Builder timeout(Duration time) {
            timeout = checkTimeout(time);
            return this;
        }

        public Builder onCall(CallHook callHook) {
            hook = callHook;
            return this;
        }

        /** Returns a client, which connects with its first call. */
        public RushKV build() {
            Target target = Target.parse(Optional.ofNullable(url)
                    .or(() -> variable("RUSHKV_URL"))
                    .or(() -> variable("RUSHKV_SERVER"))
                    .orElse("localhost:8080"));
            Path ca = caFile != null
                    ? caFile
                    : variable("RUSHKV_CA_FILE").map(Path::of).orElse(null);
            Path token = tokenFile != null || target.token() != null
                    ? tokenFile
                    : variable("RUSHKV_TOKEN_FILE").map(Path::of).orElse(null);
            boolean hasTls = target.isUrl() || ca != null;
            if (token != null && !hasTls) {
                throw new InvalidArgument("a token needs TLS; connect with the URL that rushkvctl user add prints");
            }
            var tls = hasTls ? Trust.sockets(target.caHash(), ca) : null;
            var nodes = new Nodes(target.addresses(), tls, new Credentials(target.token(), token));
            // Loading the parser takes long enough to use up a short timeout of the first call.
            Json.MAPPER.readTree(Json.MAPPER.writeValueAsBytes(Json.object()));
            return new RushKV(new Calls(new Caller(nodes), timeout, Map.of(), false), hook);
        }

        /** An explicit address must not get the token of another cluster. */
        private Optional<String> variable(String name) {
            return Optional.ofNullable(url == null ? System.getenv(name) : null)
                    .map(String::strip)
                    .filter(text -> !text.isEmpty());
        }
    }
}
