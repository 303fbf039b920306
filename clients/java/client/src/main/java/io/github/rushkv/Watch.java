package io.github.rushkv;

import io.github.rushkv.Feed.Update;
import io.github.rushkv.RushKVException.Unavailable;
import io.github.rushkv.WatchEvent.Change;
import java.time.Duration;
import java.util.ArrayDeque;
import java.util.Deque;
import java.util.Iterator;
import java.util.List;
import java.util.Objects;
import java.util.Optional;
import java.util.stream.Stream;
import org.jspecify.annotations.Nullable;

/** The present entries of some keys, and then each change. A loop over it ends when any thread closes it. */
public final class Watch implements Iterable<WatchEvent>, AutoCloseable {
    /** With more unread changes, the watch pauses until they are read. */
    private static final long UNREAD_BYTES_MAX = 4 << 20;

    private static final int EVENT_BYTES = 256;

    private final Object monitor = new Object();
    private final Feed feed;
    private final long timeout;
    private final boolean reportsSync;
    private final Deque<Unread> unread = new ArrayDeque<>();
    private long unreadBytes;
    private String position;
    private boolean hasStarted;
    private boolean isSynced;
    private boolean hasEnded;
    private @Nullable RushKVException failure;
    private @Nullable RushKVException outage;
    private long reportOutageAt;

    /** Only the last event of a message has a position. */
    private record Unread(WatchEvent event, @Nullable String position) {}

    private Watch(Calls calls, Keys keys, String position, List<WatchOption> options) {
        this.position = position;
        timeout = calls.timeout();
        reportsSync = options.contains(WatchOption.SYNCED);
        feed = new Feed(calls.caller(), keys, position, options, new Listener());
    }

    static Watch open(Calls calls, Keys keys, String position, List<WatchOption> options) {
        Watch watch = new Watch(calls, keys, position, options);
        watch.feed.start();
        try {
            watch.awaitStart();
            return watch;
        } catch (RushKVException error) {
            watch.close();
            throw error;
        }
    }

    private void awaitStart() {
        long deadline = Time.now() + timeout;
        synchronized (monitor) {
            while (!hasStarted && !hasEnded && Time.now() < deadline) {
                Time.await(monitor, deadline - Time.now());
            }
            if (!hasStarted) {
                throw outage != null
                        ? outage
                        : hasEnded ? Nodes.closed() : new Unavailable("the watch has not started in time", null);
            }
        }
    }

    /** Returns what {@link RushKV#resumeWatch} needs to continue after the events that you have read. */
    public String position() {
        synchronized (monitor) {
            return position;
        }
    }

    /** Returns the next event, or nothing if the time is over or the watch is closed. An interrupt loses no event. */
    public Optional<WatchEvent> poll(Duration wait) {
        long deadline = Time.now() + Time.millis(wait);
        synchronized (monitor) {
            while (unread.isEmpty()) {
                if (failure != null) {
                    throw failure;
                }
                if (hasEnded || Time.now() >= deadline) {
                    return Optional.empty();
                }
                if (outage != null && Time.now() >= reportOutageAt) {
                    reportOutageAt = Time.now() + Time.FOREVER;
                    return Optional.of(new WatchEvent.Outage(outage));
                }
                Time.await(monitor, (outage == null ? deadline : Math.min(deadline, reportOutageAt)) - Time.now());
            }
            Unread first = unread.remove();
            position = Objects.requireNonNullElse(first.position(), position);
            if (unread.isEmpty()) {
                unreadBytes = 0;
                monitor.notifyAll();
            }
            return Optional.of(first.event());
        }
    }

    @Override
    public Iterator<WatchEvent> iterator() {
        Duration forever = Duration.ofMillis(Time.FOREVER);
        return Stream.generate(() -> poll(forever))
                .takeWhile(Optional::isPresent)
                .map(Optional::orElseThrow)
                .iterator();
    }

    @Override
    public void close() {
        synchronized (monitor) {
            hasEnded = true;
            unread.clear();
            monitor.notifyAll();
        }
        feed.close();
    }

    private final class Listener implements Feed.Listener {
        @Override
        public boolean update(Update update) {
            synchronized (monitor) {
                if (hasEnded) {
                    return false;
                }
                hasStarted = true;
                outage = null;
                if (update.reset()) {
                    isSynced = false;
                    unread.add(new Unread(new WatchEvent.Reset(), null));
                }
                for (Change change : update.changes()) {
                    unread.add(new Unread(change, null));
                    unreadBytes +=
                            change.entry().key().length() + change.entry().value().length + EVENT_BYTES;
                }
                // Each new stream is synced again, which is no news.
                if (update.synced() && !isSynced && reportsSync) {
                    unread.add(new Unread(new WatchEvent.Synced(), null));
                }
                isSynced |= update.synced();
                if (unread.isEmpty()) {
                    position = update.position();
                } else {
                    unread.add(new Unread(unread.removeLast().event(), update.position()));
                }
                monitor.notifyAll();
                return unreadBytes < UNREAD_BYTES_MAX;
            }
        }

        @Override
        public void awaitRoom() {
            synchronized (monitor) {
                while (!unread.isEmpty()) {
                    Time.await(monitor, Time.FOREVER);
                }
            }
        }

        @Override
        public void interrupted(RushKVException error, boolean mayPass) {
            synchronized (monitor) {
                reportOutageAt = outage == null ? Time.now() + timeout : reportOutageAt;
                outage = error;
                if (!mayPass) {
                    failure = error;
                    feed.close();
                }
                monitor.notifyAll();
            }
        }

        @Override
        public void ended() {
            synchronized (monitor) {
                hasEnded = true;
                monitor.notifyAll();
            }
        }
    }
}
