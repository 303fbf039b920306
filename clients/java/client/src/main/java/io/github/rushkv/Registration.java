package io.github.rushkv;

import java.util.concurrent.CompletionStage;

/**
 * A key that exists for as long as this process wants it. If it expires in an outage, or is deleted, it is written
 * again.
 */
public final class Registration implements AutoCloseable {
    private final Lease lease;
    private final long timeout;

    Registration(Lease lease, long timeout) {
        this.lease = lease;
        this.timeout = timeout;
    }

    /** Returns whether the key is known to exist with this process's value. */
    public boolean isRegistered() {
        return lease.hold.timeLeft() > 0;
    }

    /** Returns how often the key was deleted or overwritten, or could not be renewed in time. */
    public int losses() {
        return lease.hold.losses();
    }

    /** Completes when the key is next lost, or now if it is lost at present. */
    public CompletionStage<Void> whenLost() {
        return lease.hold.lost();
    }

    /** Deletes the key, unless someone else has overwritten it. */
    @Override
    public void close() {
        lease.release(timeout);
    }
}
