package io.github.rushkv.testing;

import java.io.IOException;
import java.io.UncheckedIOException;
import java.nio.file.Files;
import java.nio.file.Path;
import java.time.Duration;
import java.time.Instant;
import java.util.ArrayList;
import java.util.List;
import java.util.concurrent.locks.LockSupport;
import java.util.regex.Matcher;
import java.util.regex.Pattern;
import java.util.stream.Stream;

/**
 * An empty node without TLS, on a free port of 127.0.0.1. The server is the program {@code rushkv} in
 * {@code $RUSHKV_BIN}, or else in {@code $PATH}. It reads no configuration of this machine.
 */
public final class TestNode implements AutoCloseable {
    /** This allows for a machine that runs other work. */
    private static final Duration START_MAX = Duration.ofMinutes(2);

    /** The input of this script ends with the process of the tests, even if that is killed. */
    private static final String KEEPER = """
            dir=$1; shift; trap '' INT
            { "$@" & echo $! >"$dir/pid"; wait $!; echo "exit code $?"; } >>"$dir/log" 2>&1 &
            read _; kill -9 $(cat "$dir/pid"); wait; rm -rf "$dir"
            """;

    private static final Pattern ADDRESS =
            Pattern.compile("(?m)^(?=.*\"message\":\"listening for gRPC).*\"addr\":\"([^\"]+)\"");

    private final Process keeper;
    private final String url;

    private TestNode(Process keeper, String url) {
        this.keeper = keeper;
        this.url = url;
    }

    /**
     * Returns once the node serves.
     *
     * @param settings such as {@code storage.engine=sled}
     */
    public static TestNode start(String... settings) {
        try {
            Path directory = Files.createTempDirectory("rushkv-");
            Path log = Files.createFile(directory.resolve("log"));
            var builder =
                    new ProcessBuilder(commandOf(directory, settings)).redirectError(ProcessBuilder.Redirect.DISCARD);
            builder.environment().keySet().retainAll(List.of("PATH"));
            Process keeper = builder.start();
            String text = "";
            for (Instant end = Instant.now().plus(START_MAX);
                    Instant.now().isBefore(end) && !text.contains("\nexit code"); ) {
                LockSupport.parkNanos(Duration.ofMillis(20).toNanos());
                text = "\n" + Files.readString(log);
                Matcher address = ADDRESS.matcher(text);
                if (address.find() && text.contains("\"message\":\"ready")) {
                    return new TestNode(keeper, address.group(1));
                }
            }
            keeper.getOutputStream().close();
            throw new IllegalStateException(
                    "the node has not started; is rushkv in $PATH, or in the directory $RUSHKV_BIN?" + text);
        } catch (IOException error) {
            throw new UncheckedIOException(error);
        }
    }

    private static List<String> commandOf(Path directory, String... settings) throws IOException {
        Path program = Path.of(System.getenv().getOrDefault("RUSHKV_BIN", "").strip(), "rushkv");
        List<String> command =
                new ArrayList<>(List.of("sh", "-c", KEEPER, "sh", directory.toString(), program.toString()));
        command.add("--config=" + Files.createFile(directory.resolve("rushkv.toml")));
        command.addAll(List.of("--id=test", "--addr=127.0.0.1", "--port=0", "--data=" + directory.resolve("data")));
        // With one partition, tests could rely on an order between keys that a larger cluster does not keep.
        Stream.of(List.of("metrics.addr=off", "cluster.partitions=4"), List.of(settings), List.of("log.format=json"))
                .flatMap(List::stream)
                .forEach(setting -> command.add("--set=" + setting));
        return command;
    }

    /** Returns its address, for {@code RushKV.connect}. */
    public String url() {
        return url;
    }

    /** Kills the node, and deletes its data. */
    @Override
    public void close() {
        try {
            keeper.getOutputStream().close();
        } catch (IOException error) {
            throw new UncheckedIOException(error);
        }
        keeper.onExit().join();
    }
}
