package io.github.rushkv;

import static java.lang.System.Logger.Level.WARNING;

import io.github.rushkv.Feed.Update;
import io.github.rushkv.RushKVException.Unavailable;
import io.github.rushkv.WatchEvent.Change;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.Optional;
import java.util.concurrent.CopyOnWriteArrayList;
import org.jspecify.annotations.Nullable;

/**
 * A local copy of some keys that stays current, and catches up after every outage. Don't change the arrays of its
 * values.
 */
public final class LiveMap implements AutoCloseable {
    private final Object monitor = new Object();
    private final Feed feed;
    private final long timeout;
    private final List<Runnable> observers = new CopyOnWriteArrayList<>();
    private Map<String, Entry> entries = Map.of();

    /** At the start and after a reset, the new copy stays invisible until it is complete. */
    private @Nullable Map<String, Entry> incomplete = new HashMap<>();

    private @Nullable RushKVException error;
    private boolean hasStarted;
    private long startDeadline;

    private LiveMap(Calls calls, Keys keys) {
        timeout = calls.timeout();
        startDeadline = Time.now() + timeout;
        feed = new Feed(calls.caller(), keys, "", List.of(), new Listener());
    }

    static LiveMap open(Calls calls, Keys keys) {
        LiveMap map = new LiveMap(calls, keys);
        map.feed.start();
        try {
            map.awaitStart();
            return map;
        } catch (RushKVException failure) {
            map.close();
            throw failure;
        }
    }

    private void awaitStart() {
        synchronized (monitor) {
            while (!hasStarted && Time.now() < startDeadline) {
                Time.await(monitor, startDeadline - Time.now());
            }
            if (!hasStarted) {
                throw error == null ? new Unavailable("the entries have not arrived in time", null) : error;
            }
        }
    }

    /** Takes the whole key. */
    public Optional<Entry> get(String key) {
        synchronized (monitor) {
            return Optional.ofNullable(entries.get(key));
        }
    }

    /** Returns a copy of all entries. It has all writes of a transaction to one tag, or none. */
    public Map<String, Entry> toMap() {
        synchronized (monitor) {
            return Map.copyOf(entries);
        }
    }

    /** Returns why the entries may be outdated. The map notices a loss of contact within 10 seconds. */
    public Optional<RushKVException> error() {
        synchronized (monitor) {
            return Optional.ofNullable(error);
        }
    }

    /** Runs the observer after the entries or the error have changed. Further changes wait until it returns. */
    public void onChange(Runnable observer) {
        observers.add(observer);
    }

    /** Stops following the changes. You can still read the last entries. */
    @Override
    public void close() {
        feed.close();
    }

    private final class Listener implements Feed.Listener {
        private final FailureLog log = new FailureLog("updating a live map");

        @Override
        public boolean update(Update update) {
            log.succeeded();
            if (apply(update)) {
                announce();
            }
            return true;
        }

        /** Returns whether readers can see a difference. */
        private boolean apply(Update update) {
            synchronized (monitor) {
                if (update.reset()) {
                    incomplete = new HashMap<>();
                    error = new Unavailable("the watch was reset, and is copying the entries", null);
                }
                Map<String, Entry> changed = incomplete == null ? entries : incomplete;
                for (Change change : update.changes()) {
                    changed.compute(
                            change.entry().key(),
                            (_, _) -> change.kind() == WatchEvent.Kind.PUT ? change.entry() : null);
                    startDeadline = Time.now() + timeout;
                }
                if (update.synced()) {
                    entries = changed;
                    incomplete = null;
                    error = null;
                    hasStarted = true;
                    monitor.notifyAll();
                }
                return update.reset()
                        || update.synced()
                        || incomplete == null && !update.changes().isEmpty();
            }
        }

        @Override
        public void interrupted(RushKVException cause, boolean mayPass) {
            boolean isNew;
            synchronized (monitor) {
                isNew = error == null;
                error = cause;
                if (!mayPass && hasStarted) {
                    log.failed(cause);
                } else if (!mayPass) {
                    startDeadline = Time.now();
                    monitor.notifyAll();
                }
            }
            if (isNew) {
                announce();
            }
        }

        @Override
        public void ended() {
            interrupted(new RushKVException("CLOSED", "the map or its client is closed", null), false);
        }

        private void announce() {
            for (Runnable observer : observers) {
                try {
                    observer.run();
                } catch (RuntimeException failure) {
                    Nodes.LOG.log(WARNING, "an observer of a live map has failed", failure);
                }
            }
        }
    }
}
