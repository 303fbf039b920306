package server

import (
	"context"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/version"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/rushkv/rushkv/gateways/etcd/internal/layout"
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

func (s maintenanceService) Alarm(ctx context.Context, r *pb.AlarmRequest) (*pb.AlarmResponse, error) {
	if r.Action != pb.AlarmRequest_GET {
		return nil, status.Error(codes.Unimplemented, "rushkv-etcd: alarms can't be changed; NOSPACE ends once a compaction has freed space")
	}
	head, alarms, err := s.head(ctx)
	if r.Alarm != pb.AlarmType_NONE && r.Alarm != pb.AlarmType_NOSPACE {
		alarms = nil
	}
	return &pb.AlarmResponse{Header: &pb.ResponseHeader{Revision: head.Revision}, Alarms: alarms}, err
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
	members, err := n.Members(ctx)
	response := &pb.MemberListResponse{Header: &pb.ResponseHeader{}}
	for _, member := range members {
		response.Members = append(response.Members, &pb.Member{ID: member.ID, Name: member.Name, ClientURLs: member.URLs})
	}
	return response, toStatus(err)
}
