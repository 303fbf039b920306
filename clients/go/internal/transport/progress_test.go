package transport

import "testing"

var (
	silence   = &Error{Reason: DeadlineExceeded, MayHaveHappened: true}
	refused   = &Error{Reason: Unavailable}
	denied    = &Error{Reason: PermissionDenied, isResponse: true}
	condition = &Error{Reason: PreconditionFailed, isResponse: true}
	novel     = &Error{Reason: "FROM_A_LATER_VERSION", MayHaveHappened: true, isResponse: true}
	forgotten = &Error{Reason: RequestForgotten, MayHaveHappened: true, isResponse: true, Metadata: revisionForAll("5")}
)

func revisionForAll(revision string) map[string]string {
	return map[string]string{"known_revision": revision, "first_hash": "0", "last_hash": "18446744073709551615"}
}

func TestAWriteFollowsTheTableOfTheProtocol(t *testing.T) {
	for name, test := range map[string]struct {
		known        string
		failures     []*Error
		next         step
		isUnknown    bool
		nextRevision uint64
	}{
		"not sent":                       {"9", []*Error{refused}, retryElsewhere, false, 9},
		"unanswered":                     {"9", []*Error{silence}, retryElsewhere, true, 9},
		"unanswered without a revision":  {"0", []*Error{silence}, retryElsewhere, false, 0},
		"forgotten at first":             {"9", []*Error{forgotten}, retryHere, false, 5},
		"forgotten without a revision":   {"0", []*Error{silence, forgotten}, retryHere, false, 5},
		"forgotten in doubt":             {"9", []*Error{silence, refused, forgotten}, stop, true, 9},
		"forgotten again and again":      {"9", []*Error{forgotten, forgotten, forgotten, forgotten}, retryElsewhere, false, 5},
		"denied":                         {"9", []*Error{denied}, stop, false, 9},
		"denied in doubt":                {"9", []*Error{silence, denied}, stop, true, 9},
		"a failed condition ends doubts": {"9", []*Error{silence, condition}, stop, false, 9},
		"an unknown reason":              {"9", []*Error{novel}, stop, true, 9},
	} {
		own := newCluster("own")
		own.learnRevision(revisionForAll(test.known))
		var p progress
		var report *Error
		var next step
		for _, failure := range test.failures {
			p.prepare(own, 1)
			report, next = p.fail(failure)
		}
		p.prepare(own, 1)
		if next != test.next || report.MayHaveHappened != test.isUnknown || p.revision != test.nextRevision {
			t.Errorf("%s: step %d, %+v, next revision %d", name, next, report, p.revision)
		}
	}
}

func TestAWriteInDoubtKeepsItsRevisionAndItsCluster(t *testing.T) {
	own := newCluster("own")
	own.learnRevision(revisionForAll("9"))
	var p progress
	p.prepare(own, 1)
	p.fail(silence)
	own.raiseRevision(1, 20)
	if !p.prepare(own, 1) || p.revision != 9 {
		t.Errorf("the revision is %d", p.revision)
	}
	if p.prepare(newCluster("other"), 1) {
		t.Error("it would be sent to another cluster")
	}
}

func TestAnOperationThatStaysInDoubtStopsItsBatch(t *testing.T) {
	for last, want := range map[*Error]step{forgotten: stop, condition: retryElsewhere, silence: retryElsewhere} {
		own := newCluster("own")
		own.learnRevision(revisionForAll("9"))
		writes := []*batchedWrite{{result: &WriteResult{}}, {result: &WriteResult{}}}
		var next step
		for _, results := range [][]WriteResult{{{Err: refused}, {Err: silence}}, {{Err: refused}, {Err: last}}} {
			for _, w := range writes {
				w.progress.prepare(own, 1)
			}
			_, next, _ = settle(writes, results)
		}
		if next != want {
			t.Errorf("after %s, the step is %d, want %d", last.Reason, next, want)
		}
	}
}
