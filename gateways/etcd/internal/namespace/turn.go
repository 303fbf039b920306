package namespace

import (
	"crypto/rand"
	"time"

	"github.com/rushkv/rushkv/gateways/etcd/internal/layout"
	"github.com/rushkv/rushkv/gateways/etcd/internal/mvcc"
)

const (
	// patientConflicts is the number of conflicts in a row after which a writer takes a ticket.
	patientConflicts = 2
	// ticketTTL is how long the ticket of a gateway that has failed delays the others.
	ticketTTL = time.Second
	// ticketWindow is the number of commits after which a ticket is ignored. So no read passes the many deleted ones.
	ticketWindow = 64
	// turnPause is the time between two looks at the tickets.
	turnPause = 2 * time.Millisecond
	// lookInterval is the time between two looks of a writer that has found no ticket.
	lookInterval = 20 * time.Millisecond
)

// turn keeps a gateway from starving, which would otherwise happen to the one that is farthest from the leader. A writer that keeps
// losing takes a ticket. While there are tickets, each writer takes one, and waits until it has the oldest.
//
// Tickets are only advice, so their errors are ignored. The head's condition alone makes commits correct.
type turn struct {
	namespace *Namespace
	gateway   string
	conflicts int
	// isContested says whether the last look has found a ticket.
	isContested bool
	lookedAt    time.Time

	// ticket is the key of this gateway's ticket, or empty.
	ticket    string
	renewedAt time.Time
}

func newTurn(n *Namespace) turn {
	return turn{namespace: n, gateway: rand.Text()}
}

// query selects the oldest ticket.
func (t *turn) query() mvcc.Query {
	head, _ := t.namespace.Head()
	oldest := max(head.Version, ticketWindow) - ticketWindow
	return mvcc.Query{Start: layout.TicketKey(oldest, ""), End: layout.End(layout.Tickets), Limit: 1}
}

// lookIfDue returns the queries for a commit.
func (t *turn) lookIfDue() []mvcc.Query {
	if !t.isContested && time.Since(t.lookedAt) < lookInterval {
		return nil
	}
	return []mvcc.Query{t.query()}
}

// isUncontested reports whether a batch can be committed without a look at the tickets.
func (t *turn) isUncontested() bool {
	return !t.isContested && t.conflicts == 0 && t.ticket == ""
}

// isOurs decides from the result of the query. If it returns false, it has waited.
func (t *turn) isOurs(oldest []mvcc.Record, headVersion uint64) bool {
	n := t.namespace
	isFree := len(oldest) == 0
	t.isContested = !isFree
	if isFree && t.conflicts < patientConflicts {
		return true
	}
	if t.ticket == "" || t.ticket < t.query().Start {
		t.ticket = layout.TicketKey(headVersion, t.gateway)
		t.renewedAt = time.Time{}
		t.renew()
		// The head has probably changed meanwhile.
		return false
	}
	// This must not cause another read. On a slow link, the ticket would be due again after it.
	t.renew()
	if isFree || oldest[0].Key >= t.ticket {
		return true
	}
	// The commit of the other gateway ends its turn.
	_, changed := n.Head()
	select {
	case <-changed:
	case <-time.After(turnPause):
	}
	return false
}

// renew writes the ticket if it has one that is due.
func (t *turn) renew() {
	if t.ticket == "" || time.Since(t.renewedAt) < ticketTTL/2 {
		return
	}
	_ = t.namespace.records.putExpiring(t.namespace.ctx, t.ticket, nil, ticketTTL)
	t.renewedAt = time.Now()
}

func (t *turn) noteConflict() {
	t.conflicts++
}

// removal returns the writes with which a commit ends the turn.
func (t *turn) removal() []mvcc.Write {
	if t.ticket == "" {
		return nil
	}
	return []mvcc.Write{{Record: mvcc.Record{Key: t.ticket}, IsDelete: true}}
}

// suspend hides the ticket until resume, or until the commit is noted.
func (t *turn) suspend() (ticket string) {
	ticket, t.ticket = t.ticket, ""
	return ticket
}

func (t *turn) resume(ticket string) {
	t.ticket = ticket
}

// noteCommit takes the results of the queries in the commit, if it has any.
func (t *turn) noteCommit(results [][]mvcc.Record) {
	if len(results) > 0 {
		t.isContested, t.lookedAt = len(results[0]) > 0, time.Now()
	}
	t.conflicts = 0
	t.ticket = ""
}

// release ends the turn without a commit.
func (t *turn) release() {
	if t.ticket != "" {
		_ = t.namespace.records.delete(t.namespace.ctx, t.ticket)
	}
	t.conflicts = 0
	t.ticket = ""
}
