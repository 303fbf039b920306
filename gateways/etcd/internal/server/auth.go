package server

import (
	"context"
	"slices"
	"strings"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"go.etcd.io/etcd/server/v3/etcdserver/api/v3election/v3electionpb"
	"go.etcd.io/etcd/server/v3/etcdserver/api/v3lock/v3lockpb"
	healthpb "google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/metadata"

	"github.com/rushkv/rushkv/gateways/etcd/internal/login"
	"github.com/rushkv/rushkv/gateways/etcd/internal/mvcc"
)

var (
	// publicMethods need no login. They show nothing of the keys, and a client may use them to choose where it logs in.
	publicMethods = []string{
		pb.Auth_Authenticate_FullMethodName,
		pb.Auth_AuthStatus_FullMethodName,
		pb.Cluster_MemberList_FullMethodName,
		healthpb.Health_Check_FullMethodName,
		healthpb.Health_List_FullMethodName,
		healthpb.Health_Watch_FullMethodName,
	}
	readingMethods = []string{
		pb.KV_Range_FullMethodName,
		pb.KV_RangeStream_FullMethodName,
		pb.Watch_Watch_FullMethodName,
		pb.Lease_LeaseTimeToLive_FullMethodName,
		pb.Lease_LeaseLeases_FullMethodName,
		pb.Maintenance_Status_FullMethodName,
		pb.Maintenance_Hash_FullMethodName,
		pb.Maintenance_HashKV_FullMethodName,
		v3electionpb.Election_Leader_FullMethodName,
		v3electionpb.Election_Observe_FullMethodName,
	}
	// waitingMethods can take any time, so they end with the gateway and with their session.
	waitingMethods = []string{
		pb.Watch_Watch_FullMethodName,
		pb.Lease_LeaseKeepAlive_FullMethodName,
		v3lockpb.Lock_Lock_FullMethodName,
		v3electionpb.Election_Campaign_FullMethodName,
		v3electionpb.Election_Observe_FullMethodName,
		healthpb.Health_Watch_FullMethodName,
	}
)

// onlyReads takes a request of nil for a stream.
func onlyReads(method string, request any) bool {
	switch request := request.(type) {
	case *pb.TxnRequest:
		return mvcc.IsReadOnly(request)
	case *pb.AlarmRequest:
		return request.Action == pb.AlarmRequest_GET
	}
	return slices.Contains(readingMethods, method)
}

// tokenOf returns the token of a login, or an empty one if the client has sent no such token.
func tokenOf(ctx context.Context) string {
	for _, header := range []string{rpctypes.TokenFieldNameGRPC, rpctypes.TokenFieldNameSwagger} {
		for _, value := range metadata.ValueFromIncomingContext(ctx, header) {
			if token := strings.TrimPrefix(value, "Bearer "); login.IsToken(token) {
				return token
			}
		}
	}
	return ""
}

// authorize runs a call if its client may make it. One that has logged in has the rights of its user, whatever its origin.
func (g *gateway) authorize(ctx context.Context, method string, request any, call func(context.Context) error) error {
	var session *login.Session
	switch token := tokenOf(ctx); {
	case slices.Contains(publicMethods, method):
	case token != "":
		var release func()
		var err error
		if session, release, err = g.config.Logins.Use(ctx, token); err != nil {
			return resumable(ctx, toStatus(err))
		}
		defer release()
		if !session.MayWrite && !onlyReads(method, request) {
			return rpctypes.ErrGRPCPermissionDenied
		}
	case originOfCall(ctx)&trusted == 0:
		return rpctypes.ErrGRPCUserEmpty
	}
	if !slices.Contains(waitingMethods, method) {
		return call(ctx)
	}

	waiting, end := context.WithCancelCause(ctx)
	defer end(nil)
	defer context.AfterFunc(g.stopping, func() { end(rpctypes.ErrGRPCStopped) })()
	if session != nil {
		defer context.AfterFunc(session.Context, func() { end(context.Cause(session.Context)) })()
	}
	err := call(waiting)
	if err != nil && waiting.Err() != nil && ctx.Err() == nil {
		return resumable(ctx, toStatus(context.Cause(waiting)))
	}
	return err
}

// authService has no users of its own, so it refuses to manage any.
type authService struct {
	*gateway
	pb.UnimplementedAuthServer
}

func (s authService) Authenticate(ctx context.Context, r *pb.AuthenticateRequest) (*pb.AuthenticateResponse, error) {
	token, err := s.config.Logins.Authenticate(ctx, r.Name, r.Password)
	return &pb.AuthenticateResponse{Header: &pb.ResponseHeader{}, Token: token}, resumable(ctx, toStatus(err))
}

func (s authService) AuthStatus(ctx context.Context, _ *pb.AuthStatusRequest) (*pb.AuthStatusResponse, error) {
	areEnabled, err := s.config.Logins.AreEnabled(ctx)
	return &pb.AuthStatusResponse{Header: &pb.ResponseHeader{}, Enabled: areEnabled, AuthRevision: 1}, toStatus(err)
}

// AuthEnable succeeds if its aim is met, as does AuthDisable.
func (s authService) AuthEnable(ctx context.Context, _ *pb.AuthEnableRequest) (*pb.AuthEnableResponse, error) {
	return &pb.AuthEnableResponse{Header: &pb.ResponseHeader{}}, s.expectLogins(ctx, true, pb.Auth_AuthEnable_FullMethodName)
}

func (s authService) AuthDisable(ctx context.Context, _ *pb.AuthDisableRequest) (*pb.AuthDisableResponse, error) {
	return &pb.AuthDisableResponse{Header: &pb.ResponseHeader{}}, s.expectLogins(ctx, false, pb.Auth_AuthDisable_FullMethodName)
}

// expectLogins only counts logins as enabled if nobody gets in without one. A script must not take an open gateway for a protected one.
func (s authService) expectLogins(ctx context.Context, wanted bool, method string) error {
	areEnabled, err := s.config.Logins.AreEnabled(ctx)
	isOpen := slices.ContainsFunc(s.config.Clients, func(listener Listener) bool { return !listener.NeedsLogin })
	if err == nil && (areEnabled != wanted || wanted && isOpen) {
		return unsupported(method)
	}
	return toStatus(err)
}
