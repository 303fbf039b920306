package transport

import (
	"math"
	"testing"
	"time"

	v1 "github.com/rushkv/rushkv/clients/go/rushkvv1"
)

func openPipeline() *pipeline {
	return &pipeline{node: &node{}, isOpen: true, queue: make(chan *pipelinedCall, maxPipelineCalls), inFlight: map[uint64]*pipelinedCall{}}
}

func TestOnlyCallsThatTheNodeMayHaveReadEndInDoubt(t *testing.T) {
	for lastRead, want := range map[uint64][3]bool{0: {}, 1: {true}, math.MaxUint64: {true, true}} {
		p := openPipeline()
		var calls [3]*pipelinedCall
		for at := range calls {
			calls[at] = p.start(&v1.PipelineRequest{}, time.Second)
		}
		p.markSent(<-p.queue)
		p.markSent(<-p.queue)
		p.end(lastRead, "")
		if p.markSent(<-p.queue) {
			t.Error("a call was sent after it had been reported as unread")
		}
		for at, c := range calls {
			<-c.done
			if isInDoubt := c.err != nil && c.err.MayHaveHappened; isInDoubt != want[at] {
				t.Errorf("last read %d: call %d has the error %+v", lastRead, at+1, c.err)
			}
		}
	}
}

func TestACallIsEitherWithdrawnOrSent(t *testing.T) {
	p := openPipeline()
	early, late := p.start(&v1.PipelineRequest{}, time.Second), p.start(&v1.PipelineRequest{}, time.Second)
	if !p.withdraw(early) || p.markSent(<-p.queue) || !p.markSent(<-p.queue) || p.withdraw(late) {
		t.Errorf("early: sent %v; late: withdrawn %v", early.wasSent, late.isWithdrawn)
	}
	// The cancelled call keeps its room until the node has answered it.
	for range maxPipelineCalls - 1 {
		p.start(&v1.PipelineRequest{}, time.Second)
	}
	if p.start(&v1.PipelineRequest{}, time.Second) != nil {
		t.Error("a full pipeline has taken a call")
	}
	p.complete(&v1.PipelineResponse{Id: late.request.Id})
	if p.start(&v1.PipelineRequest{}, time.Second) == nil {
		t.Error("the response has freed no room")
	}
}
