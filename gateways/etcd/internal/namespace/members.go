package namespace

import (
	"context"
	"encoding/json"
	"slices"
	"time"

	"github.com/rushkv/rushkv/gateways/etcd/internal/config"
	"github.com/rushkv/rushkv/gateways/etcd/internal/layout"
	"github.com/rushkv/rushkv/gateways/etcd/internal/mvcc"
)

const (
	// memberTTL is how long a gateway that has failed stays in the list.
	memberTTL  = 15 * time.Second
	maxMembers = 256
)

// Member is a gateway. Clients such as Patroni find the others through the one that they know.
type Member struct {
	ID   uint64   `json:"id"`
	Name string   `json:"name"`
	URLs []string `json:"urls"`
	// Network is the same for gateways that share their loopback addresses. It is empty if that is unknown.
	Network string `json:"network,omitempty"`
}

func (n *Namespace) announce() error {
	member := n.config.Member
	data, err := json.Marshal(member)
	if err != nil {
		return err
	}
	if err := n.records.putExpiring(n.ctx, layout.MemberKey(member.ID), data, memberTTL); err != nil {
		return err
	}
	sleep(n.ctx, memberTTL/4)
	return nil
}

// withdraw removes this gateway from the list, after the namespace has ended.
func (n *Namespace) withdraw() {
	ctx, cancel := context.WithTimeout(context.WithoutCancel(n.ctx), time.Second)
	defer cancel()
	// Otherwise, the record expires.
	_ = n.records.delete(ctx, layout.MemberKey(n.config.Member.ID))
}

// Members returns the gateways that serve the namespace, starting with this one, for a client. A URL that names no particular machine could
// lead that into another namespace, so it only gets those of the network that it has reached this gateway on over loopback.
func (n *Namespace) Members(ctx context.Context, isOnLoopback bool) ([]Member, error) {
	_, results, err := store{ctx, n}.Read(mvcc.Query{Start: layout.Members, End: layout.End(layout.Members), Limit: maxMembers})
	if err != nil {
		return nil, err
	}
	own := n.config.Member
	members := []Member{own.forClient(isOnLoopback)}
	for _, record := range results[0] {
		var member Member
		if json.Unmarshal(record.Value, &member) != nil || member.ID == own.ID {
			continue
		}
		if member = member.forClient(isOnLoopback && own.Network != "" && member.Network == own.Network); len(member.URLs) > 0 {
			members = append(members, member)
		}
	}
	return members, nil
}

func (m Member) forClient(sharesNetwork bool) Member {
	if !sharesNetwork {
		m.URLs = slices.DeleteFunc(slices.Clone(m.URLs), config.IsLocalURL)
	}
	return m
}
