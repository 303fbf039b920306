package io.github.rushkv;

import static java.nio.charset.StandardCharsets.UTF_8;

import io.github.rushkv.Lease.Kind;
import io.github.rushkv.Lease.Terms;
import io.github.rushkv.RushKVException.ConditionFailed;
import io.github.rushkv.RushKVException.Unavailable;
import java.util.Comparator;
import java.util.List;
import java.util.Objects;
import java.util.Optional;
import java.util.Set;
import java.util.UUID;
import java.util.concurrent.Semaphore;
import java.util.concurrent.TimeUnit;
import java.util.function.Predicate;
import java.util.regex.Matcher;
import java.util.regex.Pattern;
import java.util.stream.Collectors;
import org.jspecify.annotations.Nullable;

/**
 * Waits for a lock in the line that all libraries share ({@code docs/reference/client-protocol.md}). The line only
 * decides who tries next, so a fault here can make a lock unfair, but can't give it two holders.
 */
final class Waiter {
    /** The time between reads of a watched key, because the event for an expiry can be late. */
    private static final long PAUSE = 250;

    /** How long a waiter that has died can block the line. */
    private static final long TICKET_TTL_MAX = 8000;

    private static final int LINE_BYTES_MAX = Json.KEY_BYTES_MAX - 128;
    private static final int TICKETS_MAX = 4096;

    /** One key would not show whether anyone waits, because it may not be a ticket. */
    private static final int KEYS_AT_ARRIVAL = 16;

    private static final long LEAVE_TIMEOUT = 300;
    private static final Pattern TAG = Pattern.compile("[^{]*\\{([^}]+)}");

    private final Calls calls;
    private final Terms terms;
    private final @Nullable String line;
    private final boolean triesOnce;
    private final long deadline;
    private @Nullable Lease ticket;

    /**
     * Keys in the line that were no tickets at the last read. They would look like tickets during their last seconds.
     */
    private Set<String> foreign = Set.of();

    private boolean isTaken;

    /** A {@code wait} of 0 tries once. */
    Waiter(Calls calls, String name, LockOptions options, long wait) {
        this.calls = calls;
        byte[] value =
                Objects.requireNonNullElseGet(options.value, () -> holderId().getBytes(UTF_8));
        terms = new Terms(Kind.LOCK, Json.checkKey(name), value, options.ttl, options.value == null);
        line = lineOf(name);
        triesOnce = wait <= 0;
        deadline = Time.now() + (triesOnce ? calls.timeout() : wait);
    }

    private static String holderId() {
        // The host only helps people to find the holder. Looking its name up could block.
        String host = System.getenv().getOrDefault("HOSTNAME", "");
        return "%.64s:%s:%s".formatted(host, ProcessHandle.current().pid(), UUID.randomUUID());
    }

    /**
     * The prefix starts with the name, so that the same rights cover it. Some names leave no room for a tag or an id.
     */
    static @Nullable String lineOf(String name) {
        Matcher tag = TAG.matcher(name);
        String prefix = name + "/line{" + (tag.lookingAt() ? tag.group(1) : name) + "}/";
        return TAG.matcher(prefix).lookingAt() && prefix.getBytes(UTF_8).length <= LINE_BYTES_MAX ? prefix : null;
    }

    /** Returns nothing if someone else had the lock until the end of the wait. */
    Optional<Lock> acquire() {
        Optional<Lock> lock = Optional.empty();
        try {
            do {
                lock = attemptUnlessUnavailable();
            } while (lock.isEmpty() && !triesOnce && Time.now() < deadline);
            return lock;
        } finally {
            leave(lock.isEmpty());
        }
    }

    private Optional<Lock> attemptUnlessUnavailable() {
        if (calls.caller().isClosing) {
            throw Nodes.closed();
        }
        try {
            if (isTaken) {
                return attemptInTurn();
            }
            // A newcomer only takes a lock that nobody waits for.
            isTaken = !tickets(KEYS_AT_ARRIVAL).isEmpty();
            return isTaken ? Optional.empty() : attempt();
        } catch (RushKVException error) {
            // A wrong address or CA must not look like a long wait.
            if (!error.isTemporary() || !calls.caller().nodes.hasCluster()) {
                throw error;
            }
            // The end of the wait has cut this call short, which says nothing about the cluster.
            if (isTaken && deadline - Time.now() < PAUSE) {
                Time.sleep(deadline - Time.now());
                return Optional.empty();
            }
            if (triesOnce || deadline - Time.now() < PAUSE) {
                // Whatever a put has done is undone.
                throw new Unavailable(error.getMessage(), error);
            }
            Time.sleep(PAUSE);
            return Optional.empty();
        }
    }

    private void leave(boolean hasFailed) {
        try {
            if (ticket != null && hasFailed) {
                // The caller's next attempt would otherwise wait behind this ticket.
                ticket.release(LEAVE_TIMEOUT);
            } else if (ticket != null) {
                ticket.giveUp();
            }
        } catch (RushKVException _) {
            // The ticket expires.
        }
    }

    private Optional<Lock> attempt() {
        try {
            return Optional.of(new Lock(Lease.acquire(calls, terms, deadline - Time.now()), calls.timeout()));
        } catch (ConditionFailed _) {
            isTaken = true;
            return Optional.empty();
        }
    }

    private Optional<Lock> attemptInTurn() {
        if (ticket == null || ticket.hold.isGone()) {
            join();
        }
        long own = ticket == null ? Long.MAX_VALUE : ticket.first().revision();
        Predicate<Entry> isAhead = other -> isTicket(other) && other.createRevision() < own;
        Optional<Entry> previous =
                tickets(TICKETS_MAX).stream().filter(isAhead).max(Comparator.comparingLong(Entry::createRevision));
        if (previous.isPresent()) {
            awaitGone(previous.get().key(), isAhead);
            return Optional.empty();
        }
        return awaitGone(terms.key(), _ -> true) ? attempt() : Optional.empty();
    }

    private void join() {
        ticket = null;
        if (line == null) {
            return;
        }
        try {
            var own =
                    new Terms(Kind.TICKET, line + holderId(), new byte[0], Math.min(terms.ttl(), TICKET_TTL_MAX), true);
            ticket = Lease.acquire(calls, own, deadline - Time.now());
        } catch (RushKVException error) {
            // Writes are too slow to keep a ticket, but may be fast enough for the lock.
            if (!error.is("CLUSTER_REFUSED", "PRECONDITION_FAILED")) {
                throw error;
            }
        }
    }

    /**
     * Anyone with the right can put other keys into the line. These are ignored, and so is a line that is too large.
     */
    private List<Entry> tickets(int limit) {
        List<Entry> entries = List.of();
        try {
            if (line != null) {
                List<Op> scan = List.of(Op.scan(Keys.prefix(line), limit, ScanOption.KEYS_ONLY));
                entries = limited()
                        .txn(List.of(), scan, List.of())
                        .results()
                        .getFirst()
                        .entries();
            }
        } catch (RushKVException error) {
            if (!error.is("TOO_LARGE")) {
                throw error;
            }
        }
        foreign = entries.stream()
                .filter(entry -> !isTicket(entry) || foreign.contains(entry.key()))
                .map(Entry::key)
                .collect(Collectors.toSet());
        return entries.size() == TICKETS_MAX
                ? List.of()
                : entries.stream()
                        .filter(entry -> !foreign.contains(entry.key()))
                        .toList();
    }

    private static boolean isTicket(Entry entry) {
        return entry.ttl().filter(ttl -> ttl.toMillis() <= TICKET_TTL_MAX).isPresent();
    }

    /** Returns false at the end of the wait. Only the reads decide; the watch just ends their pauses. */
    private boolean awaitGone(String key, Predicate<Entry> blocks) {
        if (limited().get(key).filter(blocks).isEmpty()) {
            return true;
        }
        Semaphore changes = new Semaphore(0);
        Feed.Listener listener = _ -> {
            changes.release();
            return true;
        };
        try (Feed _ = new Feed(calls.caller(), Keys.key(key), "", List.of(WatchOption.KEYS_ONLY), listener).start()) {
            do {
                changes.tryAcquire(Math.min(PAUSE, deadline - Time.now()), TimeUnit.MILLISECONDS);
                changes.drainPermits();
                if (Time.now() >= deadline || calls.caller().isClosing) {
                    return false;
                }
            } while (limited().get(key).filter(blocks).isPresent());
            return true;
        } catch (InterruptedException _) {
            throw Time.interrupted();
        }
    }

    private Calls limited() {
        return calls.withTimeout(Math.min(calls.timeout(), deadline - Time.now()));
    }
}
