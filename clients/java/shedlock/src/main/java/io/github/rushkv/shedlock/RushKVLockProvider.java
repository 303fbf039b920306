package io.github.rushkv.shedlock;

import io.github.rushkv.Op;
import io.github.rushkv.Outcome;
import io.github.rushkv.RushKV;
import io.github.rushkv.RushKVException;
import java.time.Duration;
import java.time.Instant;
import java.util.Optional;
import net.javacrumbs.shedlock.core.AbstractSimpleLock;
import net.javacrumbs.shedlock.core.ClockProvider;
import net.javacrumbs.shedlock.core.ExtensibleLockProvider;
import net.javacrumbs.shedlock.core.LockConfiguration;
import net.javacrumbs.shedlock.core.SimpleLock;
import net.javacrumbs.shedlock.support.LockException;
import net.javacrumbs.shedlock.support.Utils;

/** Keeps each lock in a key that expires after {@code lockAtMostFor}. A holder only ever changes its own key. */
public final class RushKVLockProvider implements ExtensibleLockProvider {
    private final RushKV client;
    private final String prefix;

    /** Uses the prefix {@code shedlock/}. */
    public RushKVLockProvider(RushKV client) {
        this(client, "shedlock/");
    }

    public RushKVLockProvider(RushKV client, String prefix) {
        this.client = client;
        this.prefix = prefix;
    }

    @Override
    public Optional<SimpleLock> lock(LockConfiguration terms) {
        String key = prefix + terms.getName();
        String holder = Utils.getHostname() + " since " + ClockProvider.now();
        return timeUntil(terms.getLockAtMostUntil())
                .flatMap(ttl -> tryWrite(Op.put(key, holder).ttl(ttl).ifAbsent()))
                .flatMap(put -> held(terms, key, put.etag()));
    }

    /** The response to a write that was repeated in an outage can arrive after the key has expired. */
    private Optional<SimpleLock> held(LockConfiguration terms, String key, String etag) {
        return timeUntil(terms.getLockAtMostUntil()).map(_ -> new Held(terms, key, etag));
    }

    /** Returns nothing if the precondition does not hold. */
    private Optional<Outcome> tryWrite(Op write) {
        try {
            return Optional.of(client.write(write));
        } catch (RushKVException.ConditionFailed _) {
            return Optional.empty();
        } catch (RushKVException error) {
            throw new LockException("can't change a lock in RushKV: " + error.getMessage(), error);
        }
    }

    private static Optional<Duration> timeUntil(Instant time) {
        return Optional.of(Duration.between(ClockProvider.now(), time)).filter(left -> left.toMillis() > 0);
    }

    private final class Held extends AbstractSimpleLock {
        private final String key;
        private final String etag;

        Held(LockConfiguration terms, String key, String etag) {
            super(terms);
            this.key = key;
            this.etag = etag;
        }

        /** A task that was interrupted still has to release its lock. */
        @Override
        protected void doUnlock() {
            Optional<Duration> rest = timeUntil(lockConfiguration.getLockAtLeastUntil());
            boolean wasInterrupted = Thread.interrupted();
            try {
                tryWrite(rest.map(ttl -> Op.touch(key, ttl))
                        .orElseGet(() -> Op.delete(key))
                        .ifEtag(etag));
            } finally {
                if (wasInterrupted) {
                    Thread.currentThread().interrupt();
                }
            }
        }

        @Override
        protected Optional<SimpleLock> doExtend(LockConfiguration terms) {
            return timeUntil(terms.getLockAtMostUntil())
                    .flatMap(ttl -> tryWrite(Op.touch(key, ttl).ifEtag(etag)))
                    .flatMap(_ -> held(terms, key, etag));
        }
    }
}
