package namespace

import (
	"testing"
	"time"

	rushkv "github.com/rushkv/rushkv/clients/go"

	"github.com/rushkv/rushkv/gateways/etcd/internal/layout"
	"github.com/rushkv/rushkv/gateways/etcd/internal/mvcc"
)

// On a slow link, the ticket is due again after each read.
func TestTheOldestTicketHasTheTurnAlsoIfItIsDue(t *testing.T) {
	client, err := rushkv.New(rushkv.Config{URL: "127.0.0.1:1"})
	if err != nil {
		t.Fatal(err)
	}
	// Writing a ticket then fails immediately, which a turn ignores.
	client.Close()
	n := &Namespace{ctx: t.Context(), records: records{client: client}, follower: newFollower(t.Context(), layout.Head{})}
	own := newTurn(n)
	own.conflicts = patientConflicts
	if own.isOurs(nil, 1) {
		t.Fatal("the writer has not read again after it has taken a ticket")
	}
	own.renewedAt = time.Now().Add(-ticketTTL)
	if !own.isOurs([]mvcc.Record{{Key: own.ticket}}, 1) {
		t.Error("the writer with the oldest ticket still waits")
	}
}
