package transport

import (
	"cmp"
	"context"
	"time"

	"github.com/rushkv/rushkv/clients/go/internal/keyhash"
	v1 "github.com/rushkv/rushkv/clients/go/rushkvv1"
)

// pipelinedScansFrom is the first cluster version whose pipelines take scans.
const pipelinedScansFrom = 6

// TryFirstPage makes one attempt at the first page of a linearizable scan, through a pipeline. It returns nil if there is none,
// or after any failure, whose cause the streams then deal with. The pool takes over the request.
func (p *Pool) TryFirstPage(ctx context.Context, timeout time.Duration, scan *v1.ScanRequest) *v1.ScanResponse {
	own := p.cluster.Load()
	if own == nil || own.version.Load() < pipelinedScansFrom || ctx.Err() != nil || checkPin(ctx, own) != nil {
		return nil
	}
	hash := keyhash.Of(scan.Start)
	n := cmp.Or(own.readerOf(hash), own.leaderOf(hash))
	if n == nil || !n.isHealthy.Load() {
		return nil
	}
	n.noteRequest()
	n.load.Add(1)
	defer n.load.Add(-1)
	now := time.Now()
	a := attempt{node: n, cluster: own, started: now, deadline: now.Add(timeout), patience: maxSilence}
	response, err := n.pipelines.call(ctx, a, &v1.PipelineRequest{Call: &v1.PipelineRequest_Scan{Scan: scan}})
	if err != nil || response.GetScan() != nil {
		p.newCall(ctx, a.deadline).observe(a, hint{}, err)
	}
	return response.GetScan()
}
