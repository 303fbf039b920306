package io.github.rushkv;

/** Changes what a scan returns. */
public enum ScanOption {
    /** Leaves the values empty. */
    KEYS_ONLY,
    /** Starts with the last key. */
    REVERSE
}
