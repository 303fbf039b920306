package io.github.rushkv;

import static java.nio.charset.StandardCharsets.UTF_8;

import io.github.rushkv.RushKVException.OutcomeUnknown;
import io.github.rushkv.RushKVException.Unavailable;
import io.github.rushkv.Target.Address;
import java.io.BufferedReader;
import java.io.IOException;
import java.io.InputStreamReader;
import java.util.Deque;
import java.util.Map;
import java.util.concurrent.ConcurrentLinkedDeque;
import java.util.concurrent.Future;
import java.util.function.BiConsumer;
import java.util.function.BiPredicate;
import javax.net.ssl.SSLSocketFactory;
import org.apache.hc.core5.http.ClassicHttpRequest;
import org.apache.hc.core5.http.ClassicHttpResponse;
import org.apache.hc.core5.http.Header;
import org.apache.hc.core5.http.HttpException;
import org.apache.hc.core5.http.io.entity.ByteArrayEntity;
import org.apache.hc.core5.http.message.BasicClassicHttpRequest;
import org.jspecify.annotations.Nullable;
import tools.jackson.core.JacksonException;
import tools.jackson.databind.JsonNode;

/** Sends single requests to one node, and keeps its idle connections. It repeats nothing. */
final class Link {
    /** A call that gives up sooner says nothing about the node. */
    private static final long SILENCE_MIN = 200;

    /** A watch has a message at least every 8 s. */
    private static final int WATCH_SILENCE_MAX = 10_000;

    private static final long WATCH_START_MAX = 3000;

    final Address address;
    private final String host;
    private final @Nullable SSLSocketFactory tls;
    private final BiConsumer<Link, RushKVException> onFailure;
    private final Deque<Connection> idle = new ConcurrentLinkedDeque<>();
    private volatile boolean isClosed;

    /** The path has the parameters. */
    record Message(String method, String path, Map<String, String> headers, byte[] body) {}

    record Response(ClassicHttpResponse head, byte[] body) {
        String header(String name) {
            Header header = head.getFirstHeader(name);
            return header == null ? "" : header.getValue();
        }

        JsonNode json() {
            try {
                return Json.MAPPER.readTree(body);
            } catch (JacksonException _) {
                throw foreign();
            }
        }

        /** An error that is not from a node leaves the outcome of a write open. */
        RushKVException problem() {
            return isFromNode() && json().has("reason") ? RushKVException.of(json()) : foreign();
        }

        /** A proxy or another server may answer with 200, too. Each response of a node has this header. */
        boolean isFromNode() {
            return header("cache-control").equals("no-store, no-transform");
        }

        private RushKVException foreign() {
            return new OutcomeUnknown("the status " + head.getCode() + " is not from RushKV; check the address", null);
        }
    }

    /** {@code onFailure} is called if the node can't be reached, or does not respond. */
    Link(Address address, @Nullable SSLSocketFactory tls, BiConsumer<Link, RushKVException> onFailure) {
        this.address = address;
        this.host = address.toString().replaceFirst("%.*]", "]");
        this.tls = tls;
        this.onFailure = onFailure;
    }

    /** Returns a response of any status. Without one, the error says whether the node may have got the request. */
    Response exchange(Message message, long millis) {
        Connection connection = borrow();
        Future<?> alarm = connection.alarm(millis);
        boolean isSent = false;
        try {
            connection.openIfNew(address, tls);
            isSent = true;
            ClassicHttpResponse head = connection.send(requestOf(message));
            var response = new Response(head, head.getEntity().getContent().readAllBytes());
            giveBack(connection, alarm.cancel(false) && !connection.isLate(), response);
            return response;
        } catch (IOException | HttpException cause) {
            alarm.cancel(false);
            connection.close();
            RushKVException error = failure(connection, isSent, cause);
            if (!Thread.currentThread().isInterrupted() && !(connection.isLate() && millis < SILENCE_MIN)) {
                // A firewall may have dropped the other connections silently, too.
                disconnect();
                onFailure.accept(this, error);
            }
            throw error;
        }
    }

    /** Passes the data and the id of each server-sent event to {@code onEvent}, until that returns false. */
    void listen(Message message, BiPredicate<JsonNode, String> onEvent) {
        Connection connection = new Connection();
        Future<?> alarm = connection.alarm(WATCH_START_MAX);
        try (connection) {
            connection.openIfNew(address, tls);
            ClassicHttpResponse head = connection.send(requestOf(message));
            if (!"text/event-stream".equals(head.getEntity().getContentType())) {
                throw new Response(head, head.getEntity().getContent().readAllBytes()).problem();
            }
            alarm.cancel(false);
            connection.limitSilence(WATCH_SILENCE_MAX);
            readEvents(new BufferedReader(new InputStreamReader(head.getEntity().getContent(), UTF_8)), onEvent);
        } catch (IOException | HttpException | JacksonException cause) {
            throw failure(connection, false, cause);
        } finally {
            alarm.cancel(false);
        }
    }

    private static void readEvents(BufferedReader lines, BiPredicate<JsonNode, String> onEvent) throws IOException {
        String data = "";
        String id = "";
        boolean isProblem = false;
        for (String line = lines.readLine(); line != null; line = lines.readLine()) {
            isProblem |= "event: problem".equals(line);
            if (line.startsWith("data: ")) {
                data = line.substring("data: ".length());
            } else if (line.startsWith("id: ")) {
                id = line.substring("id: ".length());
            } else if (line.isEmpty() && isProblem) {
                throw RushKVException.of(Json.MAPPER.readTree(data));
            } else if (line.isEmpty() && !onEvent.test(Json.MAPPER.readTree(data), id)) {
                return;
            }
        }
        throw new IOException("the watch has ended");
    }

    /** Closes the idle connections, and the others once their responses have arrived. */
    void close() {
        isClosed = true;
        disconnect();
    }

    private void disconnect() {
        for (Connection connection = idle.poll(); connection != null; connection = idle.poll()) {
            connection.close();
        }
    }

    private Connection borrow() {
        for (Connection connection = idle.pollFirst(); connection != null; connection = idle.pollFirst()) {
            if (connection.isUsable()) {
                return connection;
            }
            connection.close();
        }
        return new Connection();
    }

    private void giveBack(Connection connection, boolean isIntact, Response response) {
        boolean isLast = "close".equalsIgnoreCase(response.header("connection"));
        if (isIntact && !isLast) {
            connection.markIdle();
            idle.addFirst(connection);
        } else {
            connection.close();
        }
        // A node that stops is about to close all its connections.
        if (isClosed || isLast) {
            disconnect();
        }
        Connection oldest = idle.peekLast();
        if (oldest != null && oldest.isOld() && idle.removeLastOccurrence(oldest)) {
            oldest.close();
        }
    }

    private RushKVException failure(Connection connection, boolean isSent, Exception cause) {
        String why = connection.isLate() ? "no response in time" : cause.getMessage();
        String message = address + ": " + (why == null ? cause.getClass().getSimpleName() : why);
        return isSent ? new OutcomeUnknown(message, cause) : new Unavailable(message, cause);
    }

    private ClassicHttpRequest requestOf(Message message) {
        var request = new BasicClassicHttpRequest(message.method(), (String) null, null, message.path());
        request.addHeader("host", host);
        request.addHeader("content-length", message.body().length);
        message.headers().forEach(request::addHeader);
        request.setEntity(new ByteArrayEntity(message.body(), null));
        return request;
    }
}
