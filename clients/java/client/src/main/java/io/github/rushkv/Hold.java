package io.github.rushkv;

import static java.lang.System.Logger.Level.WARNING;

import io.github.rushkv.Lease.Kind;
import io.github.rushkv.Lease.Terms;
import io.github.rushkv.Time.Stopwatch;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.CompletionStage;
import java.util.concurrent.Future;
import java.util.concurrent.TimeUnit;
import org.jspecify.annotations.Nullable;

/** Decides whether this process holds a key with a time to live. It uses no network. */
final class Hold {
    /** Timers don't count the time in which the machine is suspended, so they must be short. */
    private static final long CHECK_INTERVAL_MAX = 200;

    private final Terms terms;

    /** It runs from the start of the last successful call. Null while the key is not held. */
    private @Nullable Stopwatch age;

    private @Nullable Future<?> timer;
    private CompletableFuture<Void> lost = new CompletableFuture<>();
    private int losses;
    private boolean isGone;
    private boolean isReleased;

    Hold(Terms terms) {
        this.terms = terms;
    }

    /** Records a successful write or renewal. A lock that anyone has seen as lost stays lost. */
    synchronized void extend(Stopwatch started) {
        boolean isNew = timeLeft() == 0;
        isGone = false;
        if (isReleased || isNew && losses > 0 && terms.kind() == Kind.LOCK) {
            return;
        }
        age = started;
        if (isNew) {
            long interval = Math.clamp(terms.ttl() / 100, 1, CHECK_INTERVAL_MAX);
            timer = Time.TIMER.scheduleWithFixedDelay(this::timeLeft, interval, interval, TimeUnit.MILLISECONDS);
            lost = new CompletableFuture<>();
        }
    }

    /** Reads the clock, because after a pause of the process, the application may run before the timer. */
    synchronized long timeLeft() {
        if (age == null) {
            return 0;
        }
        // The end is 1 % early, because the clock of the leader may run a little faster.
        long left = terms.ttl() - terms.ttl() / 100 - age.elapsed();
        if (left > 0 && !isGone) {
            return left;
        }
        end();
        losses++;
        String why = isGone
                ? "it was deleted or overwritten, or has expired"
                : "no renewal succeeded within " + terms.ttl() + " ms";
        CompletableFuture<Void> ended = lost;
        Thread.startVirtualThread(() -> {
            if (terms.kind() != Kind.TICKET) {
                Nodes.LOG.log(
                        WARNING,
                        () -> (terms.kind() == Kind.LOCK ? "lock" : "registration") + " was lost: " + terms.key() + ": "
                                + why);
            }
            ended.complete(null);
        });
        return 0;
    }

    /** Records that a renewal has found the key deleted or overwritten. */
    synchronized void markGone() {
        isGone = true;
        timeLeft();
    }

    /** This is no loss if there is time left. */
    synchronized void release() {
        isReleased = true;
        if (timeLeft() > 0) {
            end();
        }
    }

    synchronized boolean isGone() {
        return isGone;
    }

    synchronized boolean isReleased() {
        return isReleased;
    }

    synchronized int losses() {
        timeLeft();
        return losses;
    }

    synchronized CompletionStage<Void> lost() {
        timeLeft();
        return lost.minimalCompletionStage();
    }

    private void end() {
        age = null;
        if (timer != null) {
            timer.cancel(false);
        }
    }
}
