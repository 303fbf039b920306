package io.github.rushkv;

import static java.lang.System.Logger.Level.INFO;

import io.github.rushkv.Link.Message;
import io.github.rushkv.Link.Response;
import io.github.rushkv.RushKVException.ConditionFailed;
import io.github.rushkv.RushKVException.Interrupted;
import io.github.rushkv.RushKVException.InvalidArgument;
import io.github.rushkv.RushKVException.OutcomeUnknown;
import io.github.rushkv.RushKVException.Unavailable;
import java.util.Map;
import java.util.Set;
import java.util.UUID;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.Semaphore;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.atomic.AtomicLong;
import java.util.function.BiPredicate;
import java.util.function.BooleanSupplier;
import java.util.function.Function;
import org.jspecify.annotations.Nullable;
import tools.jackson.databind.JsonNode;

/**
 * Repeats a request until it has a result, so that a write acts at most once. {@code docs/guides/http.md} has the
 * rules.
 */
final class Caller {
    /** A node can hang, so the first attempt gets a share of the time. Each one that has used it up doubles it. */
    private static final long ATTEMPT_MIN = 500;

    private static final long ATTEMPT_FIRST_MAX = 2000;
    private static final long ATTEMPT_MAX = 60_000;

    /** A node answers by the timeout of its request. This much later, it counts as failed. */
    private static final long RESPONSE_MARGIN = 250;

    /** With less time, another attempt would only leave the outcome unknown. */
    private static final long LAST_ATTEMPT_MIN = 50;

    private static final long PAUSE_MAX = 800;

    /** A leader that has restarted since a token was issued can't resolve a write with it. */
    private static final long SINCE_AGE_MAX = 10_000;

    /** Each call in flight needs a connection. Further ones wait here, where they can still fail without an effect. */
    private static final int IN_FLIGHT_MAX = 128;

    /** A node would close the connection while a larger body is being sent. */
    private static final int BODY_BYTES_MAX = 4 << 20;

    final Nodes nodes;

    /** The tasks that end when the client is closed. */
    final Set<Feed> feeds = ConcurrentHashMap.newKeySet();

    final Set<Lease> leases = ConcurrentHashMap.newKeySet();
    volatile boolean isClosing;
    private final Semaphore inFlight = new Semaphore(IN_FLIGHT_MAX, true);
    private final String idPrefix = UUID.randomUUID() + "-";
    private final AtomicLong ids = new AtomicLong();
    private volatile Since since = new Since("", "", Time.now());
    private final AtomicLong retryLoggedAt = new AtomicLong(Time.now() - 1000);

    private record Since(String token, String cluster, long at) {}

    enum Effect {
        READ,
        WRITE,
        /** It changes something, but is safe to repeat without an id. */
        STEP
    }

    /**
     * What the attempts at one request have in common. Once it is in doubt, its token and its cluster must not change.
     */
    static final class Request {
        private final String method;
        private final String path;
        private final Effect effect;
        Map<String, String> headers = Map.of();
        byte[] body;

        /** A write in doubt is repeated beyond its timeout while this returns true. */
        BooleanSupplier persists = () -> false;

        private String id = "";
        private String since = "";
        private String cluster = "";
        private @Nullable Link link;
        private @Nullable RushKVException doubt;

        Request(String method, String path, Effect effect, byte[] body) {
            if (body.length > BODY_BYTES_MAX) {
                throw new InvalidArgument(
                        "the request has " + body.length + " bytes; the limit is " + BODY_BYTES_MAX + ", so send less");
            }
            this.method = method;
            this.path = path;
            this.effect = effect;
            this.body = body;
        }

        /** Even a GET has its fields in the body, because two long keys would not fit into a URL. */
        Request(String method, String path, Effect effect, JsonNode message) {
            this(method, path, effect, Json.MAPPER.writeValueAsBytes(message));
        }

        boolean isInDoubt() {
            return doubt != null;
        }

        private void record(RushKVException error) {
            // A node never carries out a write without a token.
            if (doubt == null && error.mayHaveHappened() && (effect == Effect.STEP || !since.isEmpty())) {
                doubt = error;
            }
            // The token lacks a partition, so no attempt with it can have happened.
            if (error.is("SINCE_REQUIRED")) {
                doubt = null;
            }
        }

        private RushKVException giveUp(RushKVException last) {
            if (doubt != null) {
                return new OutcomeUnknown("the write may have happened: " + doubt.getMessage(), last);
            }
            if (Thread.currentThread().isInterrupted()) {
                return new Interrupted();
            }
            if (last.is("SINCE_REQUIRED", "REQUEST_FORGOTTEN")) {
                return new Unavailable("the time was over before the write could begin", null);
            }
            return last.mayHaveHappened() ? new Unavailable(last.getMessage(), last.getCause()) : last;
        }
    }

    Caller(Nodes nodes) {
        this.nodes = nodes;
    }

    /**
     * {@code read} gets each response that is no error. It may change the body, and throw to have the request repeated.
     */
    <T> T call(Request request, long timeout, boolean skipsQueue, Function<Response, T> read) {
        long deadline = Time.now() + timeout;
        if (skipsQueue) {
            return repeat(request, timeout, deadline, read);
        }
        // A write that starts just before its deadline would end in doubt.
        awaitTurn(timeout - Math.min(timeout / 2, ATTEMPT_FIRST_MAX / 2));
        try {
            return repeat(request, timeout, deadline, read);
        } finally {
            inFlight.release();
        }
    }

    private <T> T repeat(Request request, long timeout, long end, Function<Response, T> read) {
        long deadline = end;
        long limit = Math.clamp(timeout / 3, ATTEMPT_MIN, ATTEMPT_FIRST_MAX);
        request.id = request.effect == Effect.WRITE ? idPrefix + ids.incrementAndGet() : "";
        for (int failures = 0; ; failures++) {
            long startedAt = Time.now();
            try {
                return read.apply(attempt(request, limit, deadline));
            } catch (ConditionFailed outcome) {
                throw outcome;
            } catch (RushKVException error) {
                request.record(error);
                if (Time.now() - startedAt > limit / 2) {
                    limit = Math.min(2 * limit, ATTEMPT_MAX);
                }
                if (request.isInDoubt() && request.persists.getAsBoolean()) {
                    deadline = Math.max(deadline, Time.now() + PAUSE_MAX + 2 * limit);
                }
                if (!pause(request, error, failures, deadline)) {
                    throw request.giveUp(error);
                }
            }
        }
    }

    /** Returns whether to make another attempt. */
    private boolean pause(Request request, RushKVException error, int failures, long deadline) {
        if (Thread.currentThread().isInterrupted()) {
            return false;
        }
        if (request.link != null && error.isTemporary()) {
            nodes.report(request.link, error);
        }
        boolean needsToken = error.is("SINCE_REQUIRED", "REQUEST_FORGOTTEN");
        long reserve = error.metadata().containsKey("locked") ? ATTEMPT_MIN : LAST_ATTEMPT_MIN;
        long spare = deadline - Time.now() - (needsToken ? 0 : reserve);
        if (!mayRetry(error) || needsToken && request.isInDoubt() || spare <= 0) {
            return false;
        }
        if (needsToken && failures < 3) {
            return true;
        }
        long loggedAt = retryLoggedAt.get();
        if (Time.now() - loggedAt >= 1000 && retryLoggedAt.compareAndSet(loggedAt, Time.now())) {
            Nodes.LOG.log(INFO, () -> "retrying a call: " + error.getMessage());
        }
        try {
            Time.sleep(Math.min(Time.backoff(failures, PAUSE_MAX), spare));
            return true;
        } catch (Interrupted _) {
            return false;
        }
    }

    /** Reads the events of one request to one node: see {@link Link#listen}. */
    void listen(Request request, BiPredicate<JsonNode, String> onEvent) {
        request.cluster = nodes.cluster(Time.FOREVER);
        Link link = nodes.pick();
        try {
            link.listen(messageOf(request, request.path), (data, id) -> {
                nodes.credentials.accepted();
                return onEvent.test(data, id);
            });
        } catch (RushKVException error) {
            if (error.isTemporary() && !Thread.currentThread().isInterrupted()) {
                nodes.report(link, error);
            }
            throw request.giveUp(error);
        }
    }

    boolean mayRetry(RushKVException error) {
        return error.is("UNAUTHENTICATED") ? nodes.credentials.refused() : error.isTemporary();
    }

    private Response attempt(Request request, long limit, long deadline) {
        Time.checkInterrupt();
        String cluster = nodes.cluster(deadline - Time.now());
        if (!request.isInDoubt()) {
            Since latest = since;
            boolean isRecent = latest.cluster().equals(cluster) && Time.now() - latest.at() < SINCE_AGE_MAX;
            request.since = isRecent && request.effect == Effect.WRITE ? latest.token() : "";
            request.cluster = cluster;
        }
        long left = Math.max(1, deadline - Time.now());
        String path =
                request.path + (request.path.contains("?") ? "&" : "?") + "timeout=" + Math.min(limit, left) + "ms";
        Link link = nodes.pick();
        request.link = link;
        Response response = link.exchange(messageOf(request, path), Math.min(limit + RESPONSE_MARGIN, left));

        if (!response.header("rushkv-since").isEmpty()) {
            since = new Since(response.header("rushkv-since"), request.cluster, Time.now());
        }
        if ((response.head().getCode() >= 300 || !response.isFromNode())
                && response.problem() instanceof RushKVException error
                && !error.is("NOT_FOUND")) {
            throw error;
        }
        nodes.markUp(link);
        nodes.credentials.accepted();
        return response;
    }

    private void awaitTurn(long patience) {
        try {
            if (!inFlight.tryAcquire(patience, TimeUnit.MILLISECONDS)) {
                throw new Unavailable(
                        "the call has waited too long behind " + IN_FLIGHT_MAX + " others; make fewer at a time", null);
            }
        } catch (InterruptedException _) {
            throw Time.interrupted();
        }
    }

    private Message messageOf(Request request, String path) {
        Map<String, String> headers = nodes.headers();
        headers.putAll(request.headers);
        headers.put("rushkv-cluster-id", request.cluster);
        if (!request.id.isEmpty()) {
            headers.put("idempotency-key", request.id);
            headers.put("rushkv-since", request.since);
        }
        return new Message(request.method, path, headers, request.body);
    }
}
