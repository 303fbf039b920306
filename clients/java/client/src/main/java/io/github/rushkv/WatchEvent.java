package io.github.rushkv;

/** What a {@link Watch} reports. */
public sealed interface WatchEvent {
    /** How a key has changed. */
    enum Kind {
        PUT,
        DELETE,
        EXPIRE,
        TOUCH
    }

    /**
     * A change of a key, or an entry that was already there.
     *
     * @param entry after a delete or an expiry, it only has the key and {@code modRevision}; after a touch, it has no
     *     value
     * @param revision orders the changes of keys with the same tag; 0 for an entry that was already there
     */
    record Change(Kind kind, Entry entry, long revision) implements WatchEvent {}

    /** Changes were missed. Forget all entries: the present ones follow, unless the watch reports only changes. */
    record Reset() implements WatchEvent {}

    /** The events so far include all entries. Only with {@link WatchOption#SYNCED}. */
    record Synced() implements WatchEvent {}

    /** The cluster has been out of reach for the timeout of the client. The watch keeps trying, and misses nothing. */
    record Outage(RushKVException cause) implements WatchEvent {}
}
