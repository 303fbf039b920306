package io.github.rushkv;

import java.util.List;
import java.util.OptionalInt;

/**
 * The result of {@link RushKV#txn}.
 *
 * @param failedCondition the position of a condition that did not hold
 * @param results one for each operation that ran; empty if a repeated transaction with writes had more than 1 KiB of
 *     them
 */
public record TxnResult(OptionalInt failedCondition, List<Outcome> results) {
    /** Returns whether all conditions held. */
    public boolean succeeded() {
        return failedCondition.isEmpty();
    }
}
