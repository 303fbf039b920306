package io.github.rushkv;

import static java.nio.charset.StandardCharsets.UTF_8;

import io.github.rushkv.RushKVException.InvalidArgument;
import java.io.ByteArrayInputStream;
import java.io.IOException;
import java.net.Socket;
import java.nio.file.Path;
import java.security.GeneralSecurityException;
import java.security.KeyStore;
import java.security.MessageDigest;
import java.security.cert.Certificate;
import java.security.cert.CertificateException;
import java.security.cert.CertificateFactory;
import java.security.cert.X509Certificate;
import java.util.Collection;
import java.util.HexFormat;
import java.util.List;
import javax.net.ssl.SSLContext;
import javax.net.ssl.SSLEngine;
import javax.net.ssl.SSLSocketFactory;
import javax.net.ssl.TrustManager;
import javax.net.ssl.TrustManagerFactory;
import javax.net.ssl.X509ExtendedTrustManager;
import org.jspecify.annotations.Nullable;

/** Trusts only the certificate authority with the hash from a URL. */
final class Trust extends X509ExtendedTrustManager {
    private final String hash;

    private Trust(String hash) {
        this.hash = hash;
    }

    /** Trusts the authority with this hash, or else those in the file, or else those of the JDK. */
    static SSLSocketFactory sockets(@Nullable String hash, @Nullable Path file) {
        try {
            SSLContext context = SSLContext.getInstance("TLSv1.3");
            TrustManager[] managers = null;
            if (hash != null) {
                managers = new TrustManager[] {new Trust(hash)};
            } else if (file != null) {
                var pem = new ByteArrayInputStream(Credentials.readText(file).getBytes(UTF_8));
                managers = new TrustManager[] {
                    trusting(CertificateFactory.getInstance("X.509").generateCertificates(pem))
                };
            }
            context.init(null, managers, null);
            return context.getSocketFactory();
        } catch (GeneralSecurityException | IOException error) {
            throw new InvalidArgument("can't use the certificate authorities in " + file + ": " + error.getMessage());
        }
    }

    private static X509ExtendedTrustManager trusting(Collection<? extends Certificate> authorities)
            throws GeneralSecurityException, IOException {
        if (authorities.isEmpty()) {
            throw new CertificateException("there is none");
        }
        KeyStore store = KeyStore.getInstance(KeyStore.getDefaultType());
        store.load(null, null);
        for (Certificate authority : authorities) {
            store.setCertificateEntry("ca" + store.size(), authority);
        }
        TrustManagerFactory factory = TrustManagerFactory.getInstance("PKIX");
        factory.init(store);
        return (X509ExtendedTrustManager) factory.getTrustManagers()[0];
    }

    /** Anyone can send the authority's certificate, so the node's own and its name are verified with it. */
    @Override
    public void checkServerTrusted(X509Certificate[] chain, String type, Socket socket) throws CertificateException {
        try {
            for (X509Certificate authority : List.of(chain).subList(1, chain.length)) {
                byte[] found = MessageDigest.getInstance("SHA-256")
                        .digest(authority.getPublicKey().getEncoded());
                if (HexFormat.of().formatHex(found).equalsIgnoreCase(hash)) {
                    trusting(List.of(authority)).checkServerTrusted(new X509Certificate[] {chain[0]}, type, socket);
                    return;
                }
            }
        } catch (GeneralSecurityException | IOException error) {
            throw new CertificateException(error.getMessage(), error);
        }
        throw new CertificateException("its certificate authority is not the one in the URL; is this another cluster?");
    }

    @Override
    public void checkServerTrusted(X509Certificate[] chain, String type, SSLEngine engine) throws CertificateException {
        throw unused();
    }

    @Override
    public void checkServerTrusted(X509Certificate[] chain, String type) throws CertificateException {
        throw unused();
    }

    @Override
    public void checkClientTrusted(X509Certificate[] chain, String type, Socket socket) throws CertificateException {
        throw unused();
    }

    @Override
    public void checkClientTrusted(X509Certificate[] chain, String type, SSLEngine engine) throws CertificateException {
        throw unused();
    }

    @Override
    public void checkClientTrusted(X509Certificate[] chain, String type) throws CertificateException {
        throw unused();
    }

    @Override
    public X509Certificate[] getAcceptedIssuers() {
        return new X509Certificate[0];
    }

    private static CertificateException unused() {
        return new CertificateException("only the sockets of a client are verified");
    }
}
