package io.github.rushkv;

import io.github.rushkv.RushKVException.Interrupted;
import java.time.Duration;
import java.util.concurrent.ExecutionException;
import java.util.concurrent.Future;
import java.util.concurrent.ScheduledThreadPoolExecutor;
import java.util.concurrent.ThreadLocalRandom;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.TimeoutException;
import org.jspecify.annotations.Nullable;

/** Clocks and waits, in milliseconds. An interrupt ends each wait with {@link Interrupted}, and leaves the flag set. */
final class Time {
    /** Sums of such times don't overflow. */
    static final long FOREVER = Long.MAX_VALUE / 8;

    /** Its tasks must not block. */
    static final ScheduledThreadPoolExecutor TIMER = new ScheduledThreadPoolExecutor(
            1, Thread.ofPlatform().daemon().name("rushkv-timer").factory());

    static {
        TIMER.setRemoveOnCancelPolicy(true);
    }

    private Time() {}

    /** Of its two clocks, one can go back, and one stops while the machine is suspended. */
    record Stopwatch(long steady, long wall) {
        Stopwatch() {
            this(now(), System.currentTimeMillis());
        }

        long elapsed() {
            return Math.max(now() - steady, System.currentTimeMillis() - wall);
        }
    }

    static long now() {
        return System.nanoTime() / 1_000_000;
    }

    static long millis(Duration time) {
        return Math.clamp(TimeUnit.MILLISECONDS.convert(time), -FOREVER, FOREVER);
    }

    /** Returns the pause after some failures in a row. */
    static long backoff(int failures, long longest) {
        return jitter(Math.min(10L << Math.min(failures, 20), longest));
    }

    /** Returns between half of the time and all of it, so that clients don't return all at once. */
    static long jitter(long time) {
        return time - ThreadLocalRandom.current().nextLong(time / 2 + 1);
    }

    static void checkInterrupt() {
        if (Thread.currentThread().isInterrupted()) {
            throw new Interrupted();
        }
    }

    static Interrupted interrupted() {
        Thread.currentThread().interrupt();
        return new Interrupted();
    }

    static void sleep(long millis) {
        try {
            Thread.sleep(Math.max(0, millis));
        } catch (InterruptedException _) {
            throw interrupted();
        }
    }

    /** The caller holds the monitor, and checks its condition afterwards. */
    static void await(Object monitor, long millis) {
        try {
            TimeUnit.MILLISECONDS.timedWait(monitor, millis);
        } catch (InterruptedException _) {
            throw interrupted();
        }
    }

    /** Returns null if the time is over. The work continues. */
    static <T> @Nullable T within(Future<T> work, long millis) {
        try {
            return work.get(millis, TimeUnit.MILLISECONDS);
        } catch (InterruptedException _) {
            throw interrupted();
        } catch (ExecutionException failure) {
            throw failure.getCause() instanceof RuntimeException cause ? cause : new IllegalStateException(failure);
        } catch (TimeoutException _) {
            return null;
        }
    }
}
