package mvcc

import (
	"fmt"
	"strconv"
	"testing"
	"time"

	"github.com/rushkv/rushkv/gateways/etcd/internal/layout"
)

func TestAJumpPassesAllRevisionsThatMayHaveBeenUsed(t *testing.T) {
	now := time.Date(2027, 1, 1, 0, 0, 0, 0, time.UTC)
	const ticks = 365 * 86_400 * 100_000
	for _, test := range []struct{ stored, seen, want int64 }{
		{7, 0, ticks},
		{ticks + 5, 0, ticks + 6},
		{7, ticks + 5, ticks + 6},
		{now.UnixMicro() - 1000, 0, now.UnixMicro()},
		{7, now.UnixMicro() - 1000, now.UnixMicro()},
		{now.UnixMicro() + 1000, 0, now.UnixMicro() + 1001},
	} {
		head := Jump(layout.Head{Revision: test.stored}, "next", test.seen, now)
		if head.Revision != test.want || head.Compacted != test.want {
			t.Errorf("%+v has jumped to %+v", test, head)
		}
	}
}

func TestRevisionsSurviveLuaForThirtyYears(t *testing.T) {
	revision := Jump(layout.NewHead(""), "next", 0, time.Date(2057, 1, 1, 0, 0, 0, 0, time.UTC)).Revision + 1
	if written := fmt.Sprintf("%.14g", float64(revision)); written != strconv.FormatInt(revision, 10) {
		t.Errorf("Lua writes %d as %s", revision, written)
	}
}

func TestANamespaceThatIsAheadOfTheClockRepeatsNoRevision(t *testing.T) {
	now := time.Date(2027, 1, 1, 0, 0, 0, 0, time.UTC)
	saved := Jump(layout.NewHead(""), "first", 5e13, now)
	if restored := Jump(saved, "second", 0, now.Add(time.Second)); restored.Revision != saved.Revision+100_000 {
		t.Errorf("a second after %d, it has jumped to %d", saved.Revision, restored.Revision)
	}
}
