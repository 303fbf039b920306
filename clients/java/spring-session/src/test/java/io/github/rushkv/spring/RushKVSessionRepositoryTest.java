package io.github.rushkv.spring;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertNull;
import static org.junit.jupiter.api.Assertions.assertTrue;

import io.github.rushkv.Entry;
import io.github.rushkv.RushKV;
import io.github.rushkv.testing.TestNode;
import java.time.Duration;
import java.time.Instant;
import java.util.Map;
import java.util.Set;
import org.junit.jupiter.api.AutoClose;
import org.junit.jupiter.api.Test;

class RushKVSessionRepositoryTest {
    @AutoClose
    private static final TestNode NODE = TestNode.start();

    @AutoClose
    private final RushKV kv = RushKV.connect(NODE.url()).withTimeout(Duration.ofMinutes(1));

    private final RushKVSessionRepository sessions = new RushKVSessionRepository(kv, "s/");
    private final String id = create();

    private String create() {
        RushKVSession session = sessions.createSession();
        session.setAttribute("user", "alice");
        session.setAttribute("cart", 1);
        sessions.save(session);
        return session.getId();
    }

    @Test
    void concurrentRequestsKeepEachOthersChanges() {
        RushKVSession first = sessions.findById(id);
        RushKVSession second = sessions.findById(id);
        first.removeAttribute("cart");
        first.setMaxInactiveInterval(Duration.ofHours(3));
        second.setAttribute("theme", "dark");
        sessions.save(first);
        sessions.save(second);
        second.setAttribute("page", 2);
        sessions.save(second);

        RushKVSession merged = sessions.findById(id);
        assertEquals(Set.of("user", "theme", "page"), merged.getAttributeNames());
        assertEquals(Duration.ofHours(3), merged.getMaxInactiveInterval());
        assertTrue(kv.get("s/" + id).flatMap(Entry::ttl).orElseThrow().toHours() >= 2);
    }

    @Test
    void aLogoutStaysALogout() {
        RushKVSession inFlight = sessions.findById(id);
        sessions.deleteById(id);
        inFlight.setAttribute("cart", 2);
        sessions.save(inFlight);
        assertNull(sessions.findById(id));
        String renamed = inFlight.changeSessionId();
        sessions.save(inFlight);
        assertNull(sessions.findById(renamed));
    }

    @Test
    void aNewIdEndsTheOldOneAtOnce() {
        RushKVSession session = sessions.findById(id);
        String renamed = session.changeSessionId();
        assertNull(sessions.findById(id));
        assertEquals("alice", sessions.findById(renamed).getAttribute("user"));
    }

    @Test
    void aSessionEndsAtItsDeadlineAlthoughAnOutageHasKeptItsKey() {
        long hourAgo = Instant.now().minusSeconds(3600).toEpochMilli();
        kv.write(new Stored(hourAgo, hourAgo, 60_000, Map.of()).toPut("s/late").ttl(Duration.ofHours(1)));
        assertNull(sessions.findById("late"));
    }

    @Test
    void anyCookieIsSafeToLookUp() {
        for (String cookie : Set.of("", "../" + id, "x".repeat(5000), "a&key=s/" + id)) {
            assertNull(sessions.findById(cookie));
        }
    }
}
