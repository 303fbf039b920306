package server

import (
	"context"
	"math"
	"slices"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"go.etcd.io/etcd/api/v3/version"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/rushkv/rushkv/gateways/etcd/internal/layout"
	"github.com/rushkv/rushkv/gateways/etcd/internal/mvcc"
)

// etcdRelease is the release whose meaning the gateway has. Kubernetes and Patroni choose features by it.
const etcdRelease = "3.7.0"

// head returns the newest one, and its alarms.
func (g *gateway) head(ctx context.Context) (layout.Head, []*pb.AlarmMember, error) {
	n, err := g.namespace(ctx)
	if err != nil {
		return layout.Head{}, nil, err
	}
	head, err := n.Refresh(ctx)
	var alarms []*pb.AlarmMember
	if n.IsFull(head) {
		alarms = append(alarms, &pb.AlarmMember{MemberID: g.config.MemberID, Alarm: pb.AlarmType_NOSPACE})
	}
	return head, alarms, toStatus(err)
}

type maintenanceService struct {
	*gateway
	pb.UnimplementedMaintenanceServer
}

// Status calls each gateway the leader, because each can write.
func (s maintenanceService) Status(ctx context.Context, _ *pb.StatusRequest) (*pb.StatusResponse, error) {
	head, alarms, err := s.head(ctx)
	if err != nil {
		return nil, err
	}
	response := &pb.StatusResponse{
		Header:           &pb.ResponseHeader{Revision: head.Revision},
		Version:          version.Version,
		StorageVersion:   etcdRelease,
		DbSize:           head.Bytes,
		DbSizeInUse:      head.UsedBytes(),
		DbSizeQuota:      s.config.QuotaBytes,
		Leader:           s.config.MemberID,
		RaftTerm:         raftTerm,
		RaftIndex:        head.Version,
		RaftAppliedIndex: head.Version,
		DowngradeInfo:    &pb.DowngradeInfo{},
	}
	for _, alarm := range alarms {
		response.Errors = append(response.Errors, alarm.String())
	}
	return response, nil
}

// Alarm only clears NOSPACE by waiting for the sweep, because the alarm is not stored: it is raised exactly while the namespace is full.
func (s maintenanceService) Alarm(ctx context.Context, r *pb.AlarmRequest) (*pb.AlarmResponse, error) {
	if r.Action != pb.AlarmRequest_GET && r.Action != pb.AlarmRequest_DEACTIVATE {
		return nil, status.Error(codes.Unimplemented, "rushkv-etcd: alarms can't be raised by hand; NOSPACE follows quota-backend-bytes")
	}
	head, alarms, err := s.head(ctx)
	if r.Alarm != pb.AlarmType_NONE && r.Alarm != pb.AlarmType_NOSPACE {
		alarms = nil
	}
	if err == nil && r.Action == pb.AlarmRequest_DEACTIVATE && len(alarms) > 0 {
		err = s.clearNoSpace(ctx)
	}
	return &pb.AlarmResponse{Header: &pb.ResponseHeader{Revision: head.Revision}, Alarms: alarms}, err
}

func (s maintenanceService) clearNoSpace(ctx context.Context) error {
	if _, err := s.Defragment(ctx, nil); err != nil {
		return err
	}
	head, alarms, err := s.head(ctx)
	if err == nil && len(alarms) > 0 {
		const text = "rushkv-etcd: the namespace still has %d bytes, and its quota is %d; delete keys and compact, or raise quota-backend-bytes"
		return status.Errorf(codes.FailedPrecondition, text, head.UsedBytes(), s.config.QuotaBytes)
	}
	return err
}

// Defragment returns once the space of all compacted revisions is free.
func (s maintenanceService) Defragment(ctx context.Context, _ *pb.DefragmentRequest) (*pb.DefragmentResponse, error) {
	n, err := s.namespace(ctx)
	if err != nil {
		return nil, err
	}
	return &pb.DefragmentResponse{Header: &pb.ResponseHeader{}}, toStatus(n.Sweep(ctx, math.MaxInt64))
}

// HashKV covers the keys at one revision, without their history. It is the same on all gateways, but not that of an etcd.
func (s maintenanceService) HashKV(ctx context.Context, r *pb.HashKVRequest) (*pb.HashKVResponse, error) {
	return read(ctx, s.gateway, nil, func(view *mvcc.View) (*pb.HashKVResponse, error) { return view.Hash(r.Revision, meterOf(ctx).Release) })
}

func (s maintenanceService) Hash(ctx context.Context, _ *pb.HashRequest) (*pb.HashResponse, error) {
	response, err := s.HashKV(ctx, &pb.HashKVRequest{})
	return &pb.HashResponse{Header: response.GetHeader(), Hash: response.GetHash()}, err
}

// MoveLeader succeeds for each member, because each is a leader.
func (s maintenanceService) MoveLeader(ctx context.Context, r *pb.MoveLeaderRequest) (*pb.MoveLeaderResponse, error) {
	list, err := clusterService{gateway: s.gateway}.MemberList(ctx, nil)
	if err == nil && !slices.ContainsFunc(list.Members, func(member *pb.Member) bool { return member.ID == r.TargetID }) {
		err = rpctypes.ErrGRPCBadLeaderTransferee
	}
	return &pb.MoveLeaderResponse{Header: &pb.ResponseHeader{}}, err
}

type clusterService struct {
	*gateway
	pb.UnimplementedClusterServer
}

func (s clusterService) MemberList(ctx context.Context, _ *pb.MemberListRequest) (*pb.MemberListResponse, error) {
	n, err := s.namespace(ctx)
	if err != nil {
		return nil, err
	}
	members, err := n.Members(ctx, originOfCall(ctx)&onLoopback != 0)
	response := &pb.MemberListResponse{Header: &pb.ResponseHeader{}}
	for _, member := range members {
		response.Members = append(response.Members, &pb.Member{ID: member.ID, Name: member.Name, ClientURLs: member.URLs})
	}
	return response, toStatus(err)
}
