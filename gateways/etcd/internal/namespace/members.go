package namespace

import (
	"context"
	"encoding/json"
	"log/slog"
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
	// Layout is the newest one that the gateway knows, or 0 for the first.
	Layout int `json:"layout,omitempty"`
}

func (n *Namespace) announce() error {
	member := n.config.Member
	member.Layout = layout.Current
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
	others, err := n.otherMembers(ctx)
	own := n.config.Member
	members := []Member{own.forClient(isOnLoopback)}
	for _, member := range others {
		if member = member.forClient(isOnLoopback && own.Network != "" && member.Network == own.Network); len(member.URLs) > 0 {
			members = append(members, member)
		}
	}
	return members, err
}

func (n *Namespace) otherMembers(ctx context.Context) (members []Member, err error) {
	_, results, err := store{ctx, n}.Read(mvcc.Query{Start: layout.Members, End: layout.End(layout.Members), Limit: maxMembers})
	if err != nil {
		return nil, err
	}
	for _, record := range results[0] {
		var member Member
		if json.Unmarshal(record.Value, &member) == nil && member.ID != n.config.Member.ID {
			members = append(members, member)
		}
	}
	return members, nil
}

// migrate raises the layout once all gateways know the current one. It first gives them the time to announce themselves.
func (n *Namespace) migrate() error {
	if head, _ := n.Head(); head.Layout == layout.Current || !sleep(n.ctx, memberTTL) {
		return nil
	}
	others, err := n.otherMembers(n.ctx)
	if err != nil || slices.ContainsFunc(others, func(member Member) bool { return member.Layout < layout.Current }) {
		return err
	}
	if err := n.writeInternal(n.ctx, nil, (*mvcc.Batch).Migrate); err != nil {
		return err
	}
	slog.Info("migrated the namespace; earlier releases can no longer serve it", "layout", layout.Current)
	return nil
}

func (m Member) forClient(sharesNetwork bool) Member {
	if !sharesNetwork {
		m.URLs = slices.DeleteFunc(slices.Clone(m.URLs), config.IsLocalURL)
	}
	return m
}
