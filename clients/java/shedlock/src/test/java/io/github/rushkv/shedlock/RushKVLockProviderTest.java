package io.github.rushkv.shedlock;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import io.github.rushkv.Entry;
import io.github.rushkv.RushKV;
import io.github.rushkv.testing.TestNode;
import java.time.Duration;
import java.time.Instant;
import java.util.Optional;
import net.javacrumbs.shedlock.core.LockConfiguration;
import net.javacrumbs.shedlock.core.SimpleLock;
import net.javacrumbs.shedlock.support.LockException;
import org.junit.jupiter.api.AutoClose;
import org.junit.jupiter.api.Test;

class RushKVLockProviderTest {
    @AutoClose
    private static final TestNode NODE = TestNode.start();

    @AutoClose
    private final RushKV kv = RushKV.connect(NODE.url()).withTimeout(Duration.ofMinutes(1));

    private static Optional<SimpleLock> lock(RushKV client, String name, int hoursAtLeast) {
        var terms = new LockConfiguration(Instant.now(), name, Duration.ofHours(5), Duration.ofHours(hoursAtLeast));
        return new RushKVLockProvider(client).lock(terms);
    }

    private long hoursLeft(String name) {
        return kv.get("shedlock/" + name)
                .flatMap(Entry::ttl)
                .orElseThrow()
                .plusMinutes(30)
                .toHours();
    }

    @Test
    void aLockExcludesOthersUntilItsReleaseAlsoByAnInterruptedTask() {
        SimpleLock lock = lock(kv, "a", 0).orElseThrow();
        assertTrue(lock(kv, "a", 0).isEmpty());
        Thread.currentThread().interrupt();
        lock.unlock();
        assertTrue(Thread.interrupted());
        assertTrue(lock(kv, "a", 0).isPresent());
    }

    @Test
    void aLockLastsAtLeastAndAtMostItsTimes() {
        SimpleLock lock = lock(kv, "b", 1).orElseThrow();
        assertEquals(5, hoursLeft("b"));
        SimpleLock extended =
                lock.extend(Duration.ofHours(9), Duration.ofHours(2)).orElseThrow();
        assertEquals(9, hoursLeft("b"));
        extended.unlock();
        assertEquals(2, hoursLeft("b"));
    }

    @Test
    void aFormerHolderLeavesTheNextOneAlone() {
        SimpleLock former = lock(kv, "c", 0).orElseThrow();
        kv.delete("shedlock/c");
        SimpleLock second = lock(kv, "c", 0).orElseThrow();
        kv.delete("shedlock/c");
        lock(kv, "c", 0).orElseThrow();
        former.unlock();
        assertTrue(second.extend(Duration.ofHours(9), Duration.ZERO).isEmpty());
        assertEquals(5, hoursLeft("c"));
    }

    @Test
    void aFailureDoesNotLookLikeAnotherHolder() {
        kv.close();
        assertThrows(LockException.class, () -> lock(kv, "d", 0));
    }
}
