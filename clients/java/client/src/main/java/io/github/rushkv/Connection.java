package io.github.rushkv;

import io.github.rushkv.Target.Address;
import java.io.IOException;
import java.net.InetAddress;
import java.net.InetSocketAddress;
import java.net.Socket;
import java.nio.ByteBuffer;
import java.nio.channels.SocketChannel;
import java.util.concurrent.Future;
import java.util.concurrent.TimeUnit;
import javax.net.ssl.SSLParameters;
import javax.net.ssl.SSLSocket;
import javax.net.ssl.SSLSocketFactory;
import org.apache.hc.core5.http.ClassicHttpRequest;
import org.apache.hc.core5.http.ClassicHttpResponse;
import org.apache.hc.core5.http.HttpException;
import org.apache.hc.core5.http.config.Http1Config;
import org.apache.hc.core5.http.impl.io.DefaultBHttpClientConnection;
import org.apache.hc.core5.util.Timeout;
import org.jspecify.annotations.Nullable;

/** One connection of HTTP/1.1. It uses a channel, so that an interrupt or an alarm ends whatever it is waiting for. */
final class Connection implements AutoCloseable {
    /** A node closes a connection that has been idle for 75 s, and a second after it has begun to stop. */
    private static final long IDLE_MAX = 60_000;

    private static final long UNCHECKED_IDLE_MAX = 200;

    /** One of the addresses of a name may hang, so it gets only this long. */
    private static final int ADDRESS_TIMEOUT = 400;

    private final DefaultBHttpClientConnection http = new DefaultBHttpClientConnection(Http1Config.DEFAULT);
    private volatile @Nullable SocketChannel channel;
    private volatile boolean isLate;
    private volatile long idleSince;

    /** Closes the connection after this time, unless the result is cancelled. */
    Future<?> alarm(long millis) {
        Runnable ring = () -> {
            isLate = true;
            close();
        };
        return Time.TIMER.schedule(ring, millis, TimeUnit.MILLISECONDS);
    }

    boolean isLate() {
        return isLate;
    }

    void openIfNew(Address address, @Nullable SSLSocketFactory tls) throws IOException {
        if (channel != null) {
            return;
        }
        Socket socket = connect(address);
        socket.setTcpNoDelay(true);
        if (tls == null) {
            http.bind(socket);
            return;
        }
        var secured = (SSLSocket) tls.createSocket(socket, address.host(), address.port(), true);
        SSLParameters parameters = secured.getSSLParameters();
        parameters.setProtocols(new String[] {"TLSv1.3"});
        parameters.setEndpointIdentificationAlgorithm("HTTPS");
        secured.setSSLParameters(parameters);
        secured.startHandshake();
        http.bind(secured, socket);
    }

    private Socket connect(Address address) throws IOException {
        InetAddress[] all = InetAddress.getAllByName(address.host());
        for (int at = 0; ; at++) {
            boolean isLast = at == all.length - 1;
            SocketChannel opened = SocketChannel.open();
            channel = opened;
            try {
                if (isLate) {
                    opened.close();
                }
                opened.socket().connect(new InetSocketAddress(all[at], address.port()), isLast ? 0 : ADDRESS_TIMEOUT);
                return opened.socket();
            } catch (IOException error) {
                opened.close();
                if (isLast) {
                    throw error;
                }
            }
        }
    }

    /** The body of the response is still unread. */
    ClassicHttpResponse send(ClassicHttpRequest request) throws IOException, HttpException {
        http.sendRequestHeader(request);
        http.sendRequestEntity(request);
        http.flush();
        ClassicHttpResponse response = http.receiveResponseHeader();
        if (response == null) {
            throw new IOException("the connection was closed");
        }
        http.receiveResponseEntity(response);
        return response;
    }

    void limitSilence(int millis) {
        http.setSocketTimeout(Timeout.ofMilliseconds(millis));
    }

    void markIdle() {
        idleSince = Time.now();
    }

    boolean isOld() {
        return Time.now() - idleSince > IDLE_MAX;
    }

    /** A write on a connection that the node has closed would be in doubt. */
    boolean isUsable() {
        SocketChannel open = channel;
        if (open == null || isOld()) {
            return false;
        }
        if (Time.now() - idleSince < UNCHECKED_IDLE_MAX) {
            return true;
        }
        try {
            open.configureBlocking(false);
            boolean isQuiet = open.read(ByteBuffer.allocate(1)) == 0;
            open.configureBlocking(true);
            return isQuiet;
        } catch (IOException _) {
            return false;
        }
    }

    /** Closing the layers above the channel could block. */
    @Override
    public void close() {
        try (SocketChannel _ = channel) {
            // Leaving the block closes it.
        } catch (IOException _) {
            // Nothing is waiting to be sent.
        }
    }
}
