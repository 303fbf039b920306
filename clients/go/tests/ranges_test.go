package tests

import (
	"context"
	"errors"
	"maps"
	"net"
	"strings"
	"sync"
	"testing"
	"time"

	"google.golang.org/genproto/googleapis/rpc/errdetails"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	rushkv "github.com/rushkv/rushkv/clients/go"
	v1 "github.com/rushkv/rushkv/clients/go/rushkvv1"
)

// scriptedNode answers counts and deletions from a list. A real node would need millions of keys for several steps.
type scriptedNode struct {
	v1.UnimplementedKvServer
	v1.UnimplementedClusterServer

	mu sync.Mutex
	// answers contains responses and errors. After the last one, calls hang.
	answers []any
	tokens  []string
}

func startScriptedNode(t *testing.T, timeout time.Duration, answers ...any) (*scriptedNode, *rushkv.Client) {
	node, server := &scriptedNode{answers: answers}, grpc.NewServer()
	v1.RegisterKvServer(server, node)
	v1.RegisterClusterServer(server, node)
	listener := must(net.Listen("tcp", "127.0.0.1:0"))
	go server.Serve(listener)
	t.Cleanup(server.Stop)
	return node, connect(t, listener.Addr().String(), timeout)
}

func (n *scriptedNode) Identify(context.Context, *v1.IdentifyRequest) (*v1.IdentifyResponse, error) {
	return &v1.IdentifyResponse{ClusterId: "scripted"}, nil
}

// WatchTopology waits, because a refusal would make the node look unhealthy.
func (n *scriptedNode) WatchTopology(_ *v1.WatchTopologyRequest, stream v1.Cluster_WatchTopologyServer) error {
	<-stream.Context().Done()
	return nil
}

func (n *scriptedNode) Count(ctx context.Context, request *v1.CountRequest) (*v1.CountResponse, error) {
	return answerAs[v1.CountResponse](n.next(ctx, request.PageToken))
}

func (n *scriptedNode) DeleteRange(ctx context.Context, request *v1.DeleteRangeRequest) (*v1.DeleteRangeResponse, error) {
	return answerAs[v1.DeleteRangeResponse](n.next(ctx, request.PageToken))
}

func answerAs[Response any](answer any) (*Response, error) {
	response, _ := answer.(*Response)
	err, _ := answer.(error)
	return response, err
}

func (n *scriptedNode) next(ctx context.Context, token []byte) (answer any) {
	n.mu.Lock()
	if len(n.answers) > 0 {
		answer, n.answers = n.answers[0], n.answers[1:]
		n.tokens = append(n.tokens, string(token))
	}
	n.mu.Unlock()
	if answer == nil {
		<-ctx.Done()
		return ctx.Err()
	}
	return answer
}

// answeredTokens returns the token of each call that got an answer.
func (n *scriptedNode) answeredTokens() string {
	n.mu.Lock()
	defer n.mu.Unlock()
	return strings.Join(n.tokens, ",")
}

func refusal(reason, happened string) error {
	info := &errdetails.ErrorInfo{Domain: "rushkv", Reason: reason, Metadata: map[string]string{"happened": happened}}
	return must(status.New(codes.Unknown, "refused").WithDetails(info)).Err()
}

func deletionStep(deleted uint64, token string) *v1.DeleteRangeResponse {
	return &v1.DeleteRangeResponse{Deleted: deleted, PageToken: []byte(token)}
}

func TestACountAddsUpThePrefixesOfAllSteps(t *testing.T) {
	part := func(prefix string, keys uint64) *v1.PrefixCount {
		return &v1.PrefixCount{Prefix: []byte(prefix), KeyCount: keys, DataBytes: 10 * keys}
	}
	first := &v1.CountResponse{KeyCount: 3, DataBytes: 30, Prefixes: []*v1.PrefixCount{part("a/", 1), part("b/", 2)}, PageToken: []byte("t")}
	last := &v1.CountResponse{KeyCount: 7, DataBytes: 70, Prefixes: []*v1.PrefixCount{part("a/", 4)}}
	node, kv := startScriptedNode(t, patience, first, last, first, last)

	if total := must(kv.Count(t.Context(), rushkv.Keys{})); total != (rushkv.Count{Keys: 7, Bytes: 70}) {
		t.Errorf("the total is %+v", total)
	}
	want := map[string]rushkv.Count{"a/": {Keys: 5, Bytes: 50}, "b/": {Keys: 2, Bytes: 20}}
	if parts := must(kv.CountByPrefix(t.Context(), "", "/", 1)); !maps.Equal(parts, want) {
		t.Errorf("the parts are %+v", parts)
	}
	if tokens := node.answeredTokens(); tokens != ",t,,t" {
		t.Errorf("the tokens were %q", tokens)
	}
}

func TestADeletionReportsWhetherItMayHaveDeletedKeys(t *testing.T) {
	begun, unknown, denied := deletionStep(0, "a"), refusal("OUTCOME_UNKNOWN", "unknown"), refusal("PERMISSION_DENIED", "no")
	cases := []struct {
		name    string
		answers []any
		tokens  string
		deleted uint64
		kind    error
	}{
		{"a step is repeated after an unknown outcome", []any{begun, unknown, deletionStep(5, "b"), deletionStep(8, "")}, ",a,a,b", 8, nil},
		{"the beginning has no effect", []any{unknown, denied}, ",", 0, rushkv.ErrAccessDenied},
		{"a refusal of the first step has no effect", []any{begun, denied}, ",a", 0, rushkv.ErrAccessDenied},
		{"a refusal does not end an earlier doubt", []any{begun, unknown, denied}, ",a,a", 0, rushkv.ErrOutcomeUnknown},
		{"a refusal of a later step leaves it incomplete", []any{begun, deletionStep(5, "b"), denied}, ",a,b", 5, rushkv.ErrOutcomeUnknown},
	}
	for _, c := range cases {
		t.Run(c.name, func(t *testing.T) {
			node, kv := startScriptedNode(t, patience, c.answers...)
			deleted, err := kv.DeleteRange(t.Context(), rushkv.Prefix("a/"))
			wantError(t, err, c.kind)
			if tokens := node.answeredTokens(); deleted != c.deleted || tokens != c.tokens {
				t.Errorf("deleted %d keys with the tokens %q", deleted, tokens)
			}
		})
	}
}

func TestTheTimeoutLimitsAStepAlthoughTheContextHasALaterDeadline(t *testing.T) {
	_, kv := startScriptedNode(t, 500*time.Millisecond)
	ctx := within(t, patience)
	wantError(t, errOf(kv.Count(ctx, rushkv.Keys{})), rushkv.ErrUnavailable, context.DeadlineExceeded)
	wantError(t, ctx.Err(), nil)
}

func TestACancelledDeletionKeepsItsProgress(t *testing.T) {
	_, kv := startScriptedNode(t, patience, deletionStep(5, "b"), deletionStep(8, ""))
	deletion := kv.ResumeDeletion(rushkv.Prefix("a/"), []byte("a"))
	wantError(t, deletion.Step(t.Context()), nil)
	cancelled, cancel := context.WithCancel(t.Context())
	cancel()
	deleted, err := deletion.Finish(cancelled)
	wantError(t, err, rushkv.ErrOutcomeUnknown, context.Canceled)
	if details, _ := errors.AsType[*rushkv.Error](err); deleted != 5 || details.Metadata["deleted"] != "5" || string(deletion.Token()) != "b" {
		t.Errorf("deleted %d keys up to the token %q: %+v", deleted, deletion.Token(), *details)
	}
	if deleted := must(deletion.Finish(t.Context())); deleted != 8 || !deletion.Complete() {
		t.Errorf("deleted %d keys up to the token %q", deleted, deletion.Token())
	}
}

func TestAnOlderNodeLeadsToTheHintToUpgrade(t *testing.T) {
	unimplemented := refusal("UNIMPLEMENTED", "no")
	_, kv := startScriptedNode(t, patience, unimplemented, unimplemented)
	for _, err := range []error{errOf(kv.Count(t.Context(), rushkv.Keys{})), errOf(kv.DeleteRange(t.Context(), rushkv.Prefix("a/")))} {
		wantError(t, err, rushkv.ErrUnavailable)
		if !strings.Contains(err.Error(), "upgrade all nodes first") {
			t.Errorf("the error has no hint: %v", err)
		}
	}
}

func TestAllKeysAreOnlyDeletedOnPurpose(t *testing.T) {
	_, kv := startAndConnect(t, 1)
	must(kv.Batch(t.Context(), rushkv.OpPut("\x00", ""), rushkv.OpPut("\xff", "")))
	wantError(t, errOf(kv.DeleteRange(t.Context(), rushkv.Prefix(""))), rushkv.ErrInvalidArgument)
	wantError(t, errOf(kv.BeginDeletion(t.Context(), rushkv.Key(""))), rushkv.ErrInvalidArgument)
	if deleted := must(kv.DeleteRange(t.Context(), rushkv.Range("\x00", ""))); deleted != 2 {
		t.Errorf("deleted %d keys", deleted)
	}
}
