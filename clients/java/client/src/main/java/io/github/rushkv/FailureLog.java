package io.github.rushkv;

import static java.lang.System.Logger.Level.WARNING;

import io.github.rushkv.RushKVException.ConditionFailed;

/** Takes the results of a task without a caller, and warns once for each series of errors that need help. */
final class FailureLog {
    private final String task;
    private volatile boolean isFailing;

    FailureLog(String task) {
        this.task = task;
    }

    void succeeded() {
        isFailing = false;
    }

    void failed(RushKVException error) {
        if (!isFailing && !error.isTemporary() && !(error instanceof ConditionFailed) && !error.is("CLOSED")) {
            isFailing = true;
            Nodes.LOG.log(
                    WARNING, () -> "background task has failed, and keeps trying: " + task + ": " + error.getMessage());
        }
    }
}
