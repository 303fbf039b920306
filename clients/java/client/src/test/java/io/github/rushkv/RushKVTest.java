package io.github.rushkv;

import static org.junit.jupiter.api.Assertions.assertArrayEquals;
import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertNull;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import com.sun.net.httpserver.HttpServer;
import io.github.rushkv.RushKVException.BatchFailed;
import io.github.rushkv.RushKVException.InvalidArgument;
import io.github.rushkv.testing.TestNode;
import java.io.IOException;
import java.net.InetSocketAddress;
import java.nio.charset.StandardCharsets;
import java.nio.file.Files;
import java.nio.file.Path;
import java.time.Duration;
import java.util.List;
import java.util.Random;
import java.util.Set;
import java.util.stream.Collectors;
import java.util.stream.IntStream;
import org.junit.jupiter.api.AutoClose;
import org.junit.jupiter.api.Test;

/** What the shared scenarios don't cover. */
class RushKVTest {
    @AutoClose
    private static final TestNode NODE = TestNode.start();

    @AutoClose
    private final RushKV kv = RushKV.connect(NODE.url()).withTimeout(Duration.ofMinutes(1));

    @Test
    void urlsMeanWhatTheyDoInAllLibraries() throws IOException {
        String hex = "ab".repeat(32);
        for (String line : Files.readAllLines(Path.of("../../vectors/urls.txt"))) {
            String[] words = line.replace("HEX", hex).split(" ");
            if (line.endsWith(" invalid")) {
                assertFalse(assertThrows(InvalidArgument.class, () -> Target.parse(words[0]), line)
                        .getMessage()
                        .contains(hex));
            } else if (!line.startsWith("#")) {
                Target target = Target.parse(words[0]);
                String addresses =
                        target.addresses().stream().map(Object::toString).collect(Collectors.joining(","));
                String url = "rushkv://" + (target.token() == null ? "" : target.token() + "@")
                        + addresses.replace("%", "%25");
                assertEquals(words[1], url + (target.caHash() == null ? "/" : "/?ca=" + target.caHash()));
            }
        }
    }

    @Test
    void anyKeyAndAnyValueComeBackUnchanged() {
        Random random = new Random(1);
        for (String key : List.of("k/../a b+c&d=%2F#?", "k\0\n\"\\", "k😀é", "k" + "€".repeat(1365))) {
            byte[] value = new byte[random.nextInt(2000)];
            random.nextBytes(value);
            kv.put(key, value);
            assertArrayEquals(value, kv.get(key).orElseThrow().value());
            assertEquals(
                    List.of(kv.get(key).orElseThrow()), kv.scan(Keys.key(key)).toList());
            assertEquals(List.of(kv.get(key)), kv.getMany(List.of(key)));
        }
        assertThrows(InvalidArgument.class, () -> kv.put("half\uD83D", ""));
    }

    @Test
    void aTransactionCanTakeAKeyOfTheMaximumLength() {
        kv.put("{q}" + "x".repeat(4093), "");
        kv.transact(tx -> tx.delete(tx.scan(Keys.prefix("{q}"), 1).getFirst().key()));
        assertEquals(0, kv.count(Keys.prefix("{q}")).keys());
    }

    @Test
    void countersHave64Bits() {
        assertEquals(Long.MAX_VALUE - 1, kv.add("large", Long.MAX_VALUE - 1));
        assertEquals(
                Long.MAX_VALUE, kv.batch(List.of(Op.add("large", 1))).getFirst().sum());
        BatchFailed failed =
                assertThrows(BatchFailed.class, () -> kv.batch(List.of(Op.add("small", 1), Op.add("large", 1))));
        assertEquals(Set.of(1), failed.failures().keySet());
        assertEquals("1", kv.get("small").orElseThrow().text());
    }

    @Test
    void largeReadsTakeSeveralCalls() {
        List<String> keys =
                IntStream.range(0, 12).mapToObj(number -> "big/" + number).toList();
        keys.forEach(key -> kv.put(key, new byte[1 << 20]));
        assertTrue(
                kv.getMany(keys).stream().allMatch(entry -> entry.orElseThrow().value().length == 1 << 20));
        assertEquals(12, kv.scan(Keys.prefix("big/")).count());
        try (Watch watch = kv.watch(Keys.prefix("big/"), WatchOption.SYNCED)) {
            int changes = 0;
            while (watch.iterator().next() instanceof WatchEvent.Change) {
                changes++;
            }
            assertEquals(12, changes);
        }
    }

    @Test
    void closingAClientReleasesItsLocksAndEndsItsWatches() {
        RushKV other = RushKV.connect(NODE.url()).withTimeout(Duration.ofMinutes(1));
        other.lock("closed", LockOptions.DEFAULT.withTtl(Duration.ofHours(1)));
        Watch watch = other.watch(Keys.key("unused"));
        assertTrue(kv.tryLock("closed", Duration.ZERO).isEmpty());
        Thread.currentThread().interrupt();
        other.close();
        assertTrue(Thread.interrupted());
        assertFalse(watch.iterator().hasNext());
        assertTrue(kv.tryLock("closed", Duration.ZERO).isPresent());
    }

    @Test
    void aSuccessFromAnotherServerDoesNotCount() throws IOException {
        HttpServer other = HttpServer.create(new InetSocketAddress("127.0.0.1", 0), 0, "/", exchange -> {
            byte[] body = "{\"cluster_id\":\"c\"}".getBytes(StandardCharsets.UTF_8);
            exchange.sendResponseHeaders(200, body.length);
            exchange.getResponseBody().write(body);
            exchange.close();
        });
        other.start();
        try (RushKV client =
                RushKV.connect("127.0.0.1:" + other.getAddress().getPort()).withTimeout(Duration.ofMillis(500))) {
            assertThrows(RushKVException.Unavailable.class, () -> client.add("a", 1));
            assertThrows(RushKVException.Unavailable.class, () -> client.getMany(List.of("a")));
        } finally {
            other.stop(0);
        }
    }

    @Test
    void theLineIsThatOfTheOtherLibraries() {
        assertEquals("report/line{report}/", Waiter.lineOf("report"));
        assertEquals("a{b}c{d}/line{b}/", Waiter.lineOf("a{b}c{d}"));
        assertNull(Waiter.lineOf("a{}b"));
    }
}
