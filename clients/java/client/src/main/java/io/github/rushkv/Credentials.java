package io.github.rushkv;

import io.github.rushkv.RushKVException.InvalidArgument;
import java.io.IOException;
import java.nio.file.Files;
import java.nio.file.Path;
import org.jspecify.annotations.Nullable;

/** The token of a client, which follows its file. */
final class Credentials {
    /** How long a new token may take to reach the file, or all nodes. */
    private static final long GRACE = 2000;

    private final @Nullable Path file;
    private volatile @Nullable String token;
    private volatile boolean hasWorked;
    private long graceEnd = Time.now();

    Credentials(@Nullable String token, @Nullable Path file) {
        this.file = file;
        this.token = file == null ? token : readToken(file);
    }

    @Nullable
    String token() {
        return token;
    }

    boolean canChange() {
        return file != null;
    }

    void accepted() {
        hasWorked = true;
    }

    /** Reads the file again after a node has refused the token. Returns whether another attempt may succeed. */
    synchronized boolean refused() {
        if (file == null) {
            return false;
        }
        boolean isNews = hasWorked;
        try {
            String read = readToken(file);
            isNews |= !read.equals(token);
            token = read;
        } catch (InvalidArgument _) {
            // The file is probably being replaced. Otherwise, the node's refusal is the error.
        }
        if (isNews) {
            graceEnd = Time.now() + GRACE;
        }
        hasWorked = false;
        return Time.now() < graceEnd;
    }

    static String checkToken(String token) {
        if (token.startsWith("rushkv-secret-")) {
            throw new InvalidArgument("this is the cluster secret; use a token from rushkvctl user add");
        }
        if (!token.matches("[\\w.~+/=-]{1,4096}")) {
            throw new InvalidArgument("the token is invalid; use the one that rushkvctl user add prints");
        }
        return token;
    }

    private static String readToken(Path file) {
        return checkToken(readText(file).strip());
    }

    static String readText(Path file) {
        // Whatever is in the place of the path, the error would show it.
        if (file.toString().matches("(?s).*rushkv-(token|secret)-\\w{16}.*")) {
            throw new InvalidArgument("a token is in the place of a file; pass the path of a file");
        }
        try {
            return Files.readString(file).replace("\uFEFF", "");
        } catch (IOException error) {
            throw new InvalidArgument("can't read " + file + ": " + error);
        }
    }
}
