package transport

import (
	"testing"

	"google.golang.org/protobuf/proto"

	"github.com/rushkv/rushkv/clients/go/internal/keyhash"
	v1 "github.com/rushkv/rushkv/clients/go/rushkvv1"
)

func TestOnlyALinearizableScanGoesToTheLeaderOfItsFirstKey(t *testing.T) {
	key := []byte("k")
	toLeader := toLeaderOf(keyhash.Of(key))
	for request, want := range map[proto.Message]route{
		&v1.ScanRequest{Prefix: key}: toLeader,
		&v1.ScanRequest{Start: key}:  toLeader,
		&v1.WatchRequest{}:           {},

		&v1.ScanRequest{Start: key, Consistency: v1.Consistency_CONSISTENCY_STALE}: {},
	} {
		if got := routeOfStream(request); got != want {
			t.Errorf("%v goes to %+v, not %+v", request, got, want)
		}
	}
}
