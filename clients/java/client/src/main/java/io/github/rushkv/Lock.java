package io.github.rushkv;

import io.github.rushkv.RushKVException.LockLost;
import java.util.concurrent.CompletionStage;

/** A lock that this process has acquired. It is renewed until any thread closes it. It is not reentrant. */
public final class Lock implements AutoCloseable {
    private final Lease lease;
    private final long timeout;

    Lock(Lease lease, long timeout) {
        this.lease = lease;
        this.timeout = timeout;
    }

    /**
     * Returns a number that increases with each holder. A resource that remembers the largest one can reject earlier
     * holders.
     */
    public long fencingToken() {
        return lease.first().revision();
    }

    /** Returns the condition for a transaction that must only run while this holder has the lock. */
    public Condition condition() {
        return Condition.hasEtag(lease.terms.key(), lease.first().etag());
    }

    /** A lost lock is never held again. */
    public boolean isHeld() {
        return lease.hold.timeLeft() > 0;
    }

    /**
     * Completes if the lock is lost, so that you can stop the work that it protects. A release does not complete it.
     */
    public CompletionStage<Void> whenLost() {
        return lease.hold.lost();
    }

    /**
     * Releases the lock. After an interrupt or a timeout, that continues in the background.
     *
     * @throws LockLost if the lock was lost before
     */
    @Override
    public void close() {
        lease.giveUp();
        // After a loss, the key is about to expire, so its deletion is not worth waiting for.
        if (lease.hold.losses() > 0 || !lease.release(timeout)) {
            throw new LockLost("the lock " + lease.terms.key() + " was lost before its release");
        }
    }
}
