package io.github.rushkv;

import io.github.rushkv.Feed.Update;
import io.github.rushkv.RushKVException.ConditionFailed;
import io.github.rushkv.RushKVException.OutcomeUnknown;
import io.github.rushkv.RushKVException.Unavailable;
import io.github.rushkv.Time.Stopwatch;
import io.github.rushkv.WatchEvent.Change;
import java.time.Duration;
import java.util.Arrays;
import java.util.List;
import java.util.Optional;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.Executor;
import java.util.concurrent.Executors;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.locks.LockSupport;
import org.jspecify.annotations.Nullable;

/**
 * A key with a time to live that is renewed in the background. Locks, their tickets and registrations are leases. One
 * thread does everything from the first write to the deletion, so a caller can stop waiting at any moment.
 * {@code docs/reference/client-protocol.md} has the rules.
 */
final class Lease {
    /** Busy virtual threads of the application could keep other virtual ones from renewing in time. */
    private static final Executor THREADS = Executors.newCachedThreadPool(
            Thread.ofPlatform().daemon().name("rushkv-lease").factory());

    private static final long PAUSE_MIN = 100;
    private static final long PAUSE_MAX = 3000;
    private static final long RENEWAL_TIMEOUT_MAX = 5000;
    private static final int SLOW_RENEWALS_MAX = 3;

    /** Most locks are released sooner, and so cost no watch. */
    private static final long WATCH_DELAY = 250;

    final Terms terms;
    final Hold hold;
    private final Calls calls;
    private final CompletableFuture<Own> granted = new CompletableFuture<>();

    /** Its result is whether the key was still there. */
    private final CompletableFuture<Boolean> ended = new CompletableFuture<>();

    private volatile @Nullable Thread thread;

    /** Brings the next renewal forward. */
    private volatile boolean isInDoubt;

    /**
     * After a loss, a lock stays lost, a ticket returns if its key is still there, and a registration is written again.
     */
    enum Kind {
        LOCK,
        TICKET,
        REGISTRATION
    }

    /** With {@code hasId}, the key or the value has a random id, which shows whose put it was. */
    record Terms(Kind kind, String key, byte[] value, long ttl, boolean hasId) {}

    /** The write that has created the key. */
    record Own(String etag, long revision) {}

    private Lease(Calls calls, Terms terms) {
        this.calls = calls;
        this.terms = terms;
        hold = new Hold(terms);
    }

    /**
     * Returns once the key is held, with two thirds of its time to live left. Otherwise, whatever was written is
     * deleted again.
     */
    static Lease acquire(Calls calls, Terms terms, long wait) {
        Time.checkInterrupt();
        Lease lease = new Lease(calls, terms);
        calls.caller().leases.add(lease);
        THREADS.execute(lease::run);
        try {
            if (Time.within(lease.granted, wait) == null) {
                throw new OutcomeUnknown(
                        "the put of " + terms.key() + " has no response yet; the key is deleted again", null);
            }
            if (calls.caller().isClosing) {
                throw Nodes.closed();
            }
            return lease;
        } catch (RushKVException error) {
            lease.giveUp();
            throw error;
        }
    }

    Own first() {
        return granted.resultNow();
    }

    /** Starts the deletion. */
    void giveUp() {
        hold.release();
        LockSupport.unpark(thread);
    }

    /** Waits for the deletion, and returns whether the key was still there. */
    boolean release(long timeout) {
        giveUp();
        Boolean existed = Time.within(ended, timeout);
        if (existed == null) {
            throw new OutcomeUnknown(
                    "the deletion of " + terms.key() + " is not confirmed yet; if it fails, the key expires", null);
        }
        return existed;
    }

    private void run() {
        thread = Thread.currentThread();
        try {
            Op put = Op.put(terms.key(), terms.value()).ttl(Duration.ofMillis(terms.ttl()));
            granted.complete(create(terms.kind() == Kind.REGISTRATION ? put : put.ifAbsent()));
            ended.complete(keep(first(), put.ifAbsent()));
        } catch (RuntimeException error) {
            granted.completeExceptionally(error);
            ended.completeExceptionally(error);
        } finally {
            calls.caller().leases.remove(this);
        }
    }

    private Own create(Op put) {
        Stopwatch age = new Stopwatch();
        Own own;
        try {
            // Only the request id tells this put from another's of the same value.
            Outcome outcome = calls.write(put, () -> matters(age));
            own = new Own(outcome.etag(), outcome.revision());
            if (extendIfRecent(age)) {
                return own;
            }
        } catch (OutcomeUnknown error) {
            Optional<Entry> found = terms.hasId() ? calls.get(terms.key()) : Optional.empty();
            Entry entry =
                    found.filter(it -> Arrays.equals(it.value(), terms.value())).orElseThrow(() -> error);
            own = new Own(entry.etag(), entry.createRevision());
        }
        // The key may have expired already, for example if the put was repeated and returned its first outcome.
        try {
            return confirm(own);
        } catch (RushKVException error) {
            delete(own);
            throw error;
        }
    }

    private Own confirm(Own own) {
        Stopwatch total = new Stopwatch();
        for (int slow = 0; slow < SLOW_RENEWALS_MAX; ) {
            Stopwatch age = new Stopwatch();
            try {
                touch(own, calls.timeout());
                if (extendIfRecent(age)) {
                    return own;
                }
                slow++;
            } catch (ConditionFailed _) {
                // This does not mean that someone else has the key.
                throw new Unavailable(
                        terms.key() + " was gone before its first renewal; is its time to live too short?", null);
            } catch (RushKVException error) {
                if (!error.isTemporary() || !matters(total)) {
                    throw error;
                }
                Time.sleep(PAUSE_MIN);
            }
        }
        String message = "renewing " + terms.key() + " takes more than a third of its " + terms.ttl()
                + " ms; choose a longer time";
        throw new RushKVException("CLUSTER_REFUSED", message, null);
    }

    private boolean keep(Own first, Op rewrite) {
        Own own = first;
        try (Feed feed = new Feed(
                calls.caller(), Keys.key(terms.key()), "", List.of(WatchOption.KEYS_ONLY), new Observer(own))) {
            if (terms.kind() == Kind.LOCK && pause(Math.min(WATCH_DELAY, terms.ttl() / 3))) {
                feed.start();
            }
            renewUntilLost(own);
        }
        FailureLog log = new FailureLog("registering a key again");
        while (terms.kind() == Kind.REGISTRATION && !hold.isReleased()) {
            try {
                own = create(rewrite);
                log.succeeded();
                renewUntilLost(own);
            } catch (RushKVException error) {
                log.failed(error);
                pause(Math.clamp(terms.ttl() / 3, PAUSE_MIN, PAUSE_MAX));
            }
        }
        if (hold.isGone()) {
            return false;
        }
        // The holder of a lost lock may still be stopping its work, so the key stays until the release or its expiry.
        isInDoubt = false;
        pause(terms.ttl());
        return delete(own);
    }

    private void renewUntilLost(Own own) {
        FailureLog log = new FailureLog("renewing a lock or a registration");
        long third = terms.ttl() / 3;
        while (usefulFor() > 0
                && pause(Math.max(hold.timeLeft() - 2 * third, Math.min(PAUSE_MIN, third)))
                && usefulFor() > 0) {
            Stopwatch age = new Stopwatch();
            isInDoubt = false;
            try {
                touch(own, Math.min(usefulFor(), RENEWAL_TIMEOUT_MAX));
                log.succeeded();
                hold.extend(age);
            } catch (ConditionFailed _) {
                hold.markGone();
            } catch (RushKVException error) {
                log.failed(error);
                // Even a revoked right may be given back before the key expires.
                pause(error.isTemporary() ? 0 : Math.min(terms.ttl() / 10, PAUSE_MAX));
            }
        }
    }

    /** Returns for how long a renewal can still be of use. */
    private long usefulFor() {
        return terms.kind() == Kind.LOCK || hold.isGone() ? hold.timeLeft() : terms.ttl();
    }

    /** Ends early after a doubt. Returns whether the key is still wanted. */
    private boolean pause(long millis) {
        for (long end = Time.now() + millis; !hold.isReleased() && !isInDoubt && Time.now() < end; ) {
            LockSupport.parkNanos(TimeUnit.MILLISECONDS.toNanos(end - Time.now()));
        }
        return !hold.isReleased();
    }

    /** Whether anyone still wants the key, or would have to wait for it to expire. */
    private boolean matters(Stopwatch age) {
        return !hold.isReleased() || age.elapsed() < terms.ttl();
    }

    private boolean extendIfRecent(Stopwatch age) {
        boolean isRecent = age.elapsed() <= terms.ttl() / 3;
        if (isRecent) {
            hold.extend(age);
        }
        return isRecent;
    }

    private void touch(Own own, long timeout) {
        calls.skippingQueue()
                .withTimeout(timeout)
                .write(Op.touch(terms.key(), Duration.ofMillis(terms.ttl())).ifEtag(own.etag()));
    }

    /** Keeps trying for as long as others would have to wait for the key to expire. */
    private boolean delete(Own own) {
        try {
            calls.withTimeout(Math.max(terms.ttl(), calls.timeout()))
                    .write(Op.delete(terms.key()).ifEtag(own.etag()));
            return true;
        } catch (ConditionFailed _) {
            return false;
        }
    }

    /**
     * Asks for a renewal whenever the key seems to have changed. Only that decides, because a watch can show an older
     * state.
     */
    private final class Observer implements Feed.Listener {
        private final FailureLog log = new FailureLog("watching a lock");
        private final Own own;
        private boolean isOwn;

        Observer(Own own) {
            this.own = own;
        }

        @Override
        public boolean update(Update update) {
            log.succeeded();
            isOwn &= !update.reset();
            for (Change change : update.changes()) {
                isOwn = change.kind() == WatchEvent.Kind.PUT
                        && change.entry().etag().equals(own.etag());
            }
            if (!isOwn && (update.synced() || !update.changes().isEmpty())) {
                isInDoubt = true;
                LockSupport.unpark(thread);
            }
            return true;
        }

        @Override
        public void interrupted(RushKVException error, boolean mayPass) {
            if (!mayPass) {
                log.failed(error);
            }
        }
    }
}
