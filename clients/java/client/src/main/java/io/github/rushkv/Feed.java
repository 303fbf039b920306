package io.github.rushkv;

import static java.lang.System.Logger.Level.INFO;
import static java.lang.System.Logger.Level.WARNING;

import io.github.rushkv.Caller.Effect;
import io.github.rushkv.Caller.Request;
import io.github.rushkv.RushKVException.Interrupted;
import io.github.rushkv.WatchEvent.Change;
import io.github.rushkv.WatchEvent.Kind;
import java.util.List;
import java.util.Locale;
import tools.jackson.databind.JsonNode;
import tools.jackson.databind.node.ObjectNode;

/**
 * Follows the changes of some keys across failures of nodes, on a thread of its own. Watches, live maps and locks build
 * on this.
 */
final class Feed implements AutoCloseable {
    private static final long PAUSE_MAX = 2000;

    private final Caller caller;
    private final ObjectNode fields;
    private final boolean changesOnly;
    private final Listener listener;
    private final Thread thread = Thread.ofVirtual().name("rushkv-watch").unstarted(this::run);
    private String position;
    private int failures;

    /** Without the present entries, the changes are only complete from {@code synced} on. */
    private boolean isStarting;

    private boolean isReset;

    /** The fields apply in this order. */
    record Update(boolean reset, List<Change> changes, boolean synced, String position) {}

    interface Listener {
        /**
         * After false, the stream is closed until {@link #awaitRoom} returns, so that unread changes use nobody's
         * memory.
         */
        boolean update(Update update);

        default void awaitRoom() {}

        /** The feed tries again after each error. Unless {@code mayPass}, someone has to help. */
        default void interrupted(RushKVException error, boolean mayPass) {}

        /** The feed, or its client, is closed. */
        default void ended() {}
    }

    Feed(Caller caller, Keys keys, String position, List<WatchOption> options, Listener listener) {
        this.caller = caller;
        this.position = position;
        this.listener = listener;
        changesOnly = options.contains(WatchOption.CHANGES_ONLY);
        fields = keys.toKeyOrRange()
                .put("changes_only", changesOnly)
                .put("keys_only", options.contains(WatchOption.KEYS_ONLY))
                .put("touches", options.contains(WatchOption.TOUCHES));
    }

    Feed start() {
        caller.feeds.add(this);
        thread.start();
        return this;
    }

    @Override
    public void close() {
        thread.interrupt();
    }

    private void run() {
        try {
            while (!caller.nodes.isClosed()) {
                listen();
            }
        } catch (Interrupted _) {
            // This is how the feed is closed.
        } finally {
            caller.feeds.remove(this);
            listener.ended();
        }
    }

    private void listen() {
        isStarting = changesOnly && position.isEmpty();
        isReset = false;
        try {
            caller.listen(
                    new Request("GET", "/v1/watch", Effect.READ, fields.put("position", position)), this::receive);
            listener.awaitRoom();
        } catch (RushKVException error) {
            Time.checkInterrupt();
            if (failures == 0 && error.isTemporary()) {
                Nodes.LOG.log(INFO, () -> "watch was interrupted: " + error.getMessage());
            }
            listener.interrupted(error, caller.mayRetry(error));
            Time.sleep(Time.backoff(failures++, PAUSE_MAX));
        }
    }

    private boolean receive(JsonNode message, String id) {
        failures = 0;
        isReset |= message.has("reset");
        isStarting |= isReset && changesOnly;
        if (isStarting && !message.has("synced")) {
            return true;
        }
        if (isReset) {
            Nodes.LOG.log(WARNING, "watch was reset, because the cluster no longer has the changes that it has missed");
        }
        List<Change> changes = isStarting
                ? List.of()
                : message.path("events").valueStream().map(Feed::changeOf).toList();
        Update update = new Update(isReset, changes, message.has("synced"), id);
        position = id;
        isStarting = false;
        isReset = false;
        return listener.update(update);
    }

    private static Change changeOf(JsonNode event) {
        Kind kind = Kind.valueOf(event.path("kind").asString().toUpperCase(Locale.ROOT));
        return new Change(
                kind, Entry.of(event.path("record")), event.path("revision").asLong());
    }
}
