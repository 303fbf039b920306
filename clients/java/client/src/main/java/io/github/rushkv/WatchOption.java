package io.github.rushkv;

/** Changes what a watch reports. */
public enum WatchOption {
    /** Omits the entries that are already there, also after a reset. */
    CHANGES_ONLY,
    /** Leaves the values empty. */
    KEYS_ONLY,
    /** Includes changes of the time to live. */
    TOUCHES,
    /** Reports the end of the present entries, also after a reset. */
    SYNCED
}
