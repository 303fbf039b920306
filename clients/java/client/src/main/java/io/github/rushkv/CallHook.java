package io.github.rushkv;

import java.util.function.Supplier;
import org.jspecify.annotations.Nullable;

/** Wraps each call of the application, with all its retries, for example to time or trace it. */
public interface CallHook {
    /**
     * Must return the result of {@code call}, and pass on its exception.
     *
     * @param operation such as {@code get}, {@code transact} or {@code lock}
     * @param key the key of a call that has only one
     */
    <T> T around(String operation, @Nullable String key, Supplier<T> call);
}
