package server

import (
	"context"
	"slices"
	"strings"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/server/v3/etcdserver/api/v3election"
	"go.etcd.io/etcd/server/v3/etcdserver/api/v3election/v3electionpb"
	"go.etcd.io/etcd/server/v3/etcdserver/api/v3lock"
	"go.etcd.io/etcd/server/v3/etcdserver/api/v3lock/v3lockpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	healthpb "google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/keepalive"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"github.com/rushkv/rushkv/gateways/etcd/internal/budget"
)

const (
	// maxCalls limits the streams of watchers, the calls that need no login, and all others, each separately. So neither idle watchers
	// nor strangers keep a lease from being renewed.
	maxCalls = 16_384
	// maxMessageBytes is etcd's, so a request that is a little too large gets etcd's error.
	maxMessageBytes = 2 << 20
	// freeBytes is the memory that a call can use whatever the others do.
	freeBytes = 64 << 10
	// A stream's window grows to the size of the message that is being read.
	streamWindowBytes     = 64 << 10
	connectionWindowBytes = 8 << 20
)

func (g *gateway) newGRPCServer(self *grpc.ClientConn) *grpc.Server {
	rpc := grpc.NewServer(
		grpc.ForceServerCodecV2(g.codec),
		grpc.MaxRecvMsgSize(maxMessageBytes),
		grpc.MaxConcurrentStreams(2*maxCalls),
		grpc.ConnectionTimeout(handshakeTimeout),
		grpc.KeepaliveParams(keepalive.ServerParameters{Time: time.Minute}),
		grpc.KeepaliveEnforcementPolicy(keepalive.EnforcementPolicy{MinTime: time.Second, PermitWithoutStream: true}),
		// With windows that adapt, gRPC would ping after most requests.
		grpc.StaticStreamWindowSize(streamWindowBytes),
		grpc.StaticConnWindowSize(connectionWindowBytes),
		// A new goroutine for each call would have to grow its stack each time.
		grpc.NumStreamWorkers(256),
		grpc.UnaryInterceptor(g.interceptCall),
		grpc.StreamInterceptor(g.interceptStream),
		grpc.UnknownServiceHandler(refuse),
	)
	pb.RegisterKVServer(rpc, kvService{gateway: g})
	pb.RegisterWatchServer(rpc, watchService{gateway: g})
	pb.RegisterLeaseServer(rpc, leaseService{gateway: g})
	rpc.RegisterService(only(pb.Maintenance_ServiceDesc, "Status", "Alarm", "Defragment", "Hash", "HashKV", "MoveLeader"), maintenanceService{gateway: g})
	rpc.RegisterService(only(pb.Cluster_ServiceDesc, "MemberList"), clusterService{gateway: g})
	rpc.RegisterService(only(pb.Auth_ServiceDesc, "Authenticate", "AuthStatus", "AuthEnable", "AuthDisable"), authService{gateway: g})
	healthpb.RegisterHealthServer(rpc, g.newHealthService())

	client := clientv3.NewCtxClient(g.stopping)
	client.KV = clientv3.NewKVFromKVClient(pb.NewKVClient(self), nil)
	client.Watcher = clientv3.NewWatchFromWatchClient(pb.NewWatchClient(self), client)
	client.Lease = clientv3.NewLeaseFromLeaseClient(pb.NewLeaseClient(self), client, time.Second)
	v3lockpb.RegisterLockServer(rpc, v3lock.NewLockServer(client))
	v3electionpb.RegisterElectionServer(rpc, v3election.NewElectionServer(client))
	g.metrics.addMethods(rpc.GetServiceInfo())
	return rpc
}

// only leaves the other methods of a service to refuse.
func only(service grpc.ServiceDesc, methods ...string) *grpc.ServiceDesc {
	service.Streams = nil
	service.Methods = slices.DeleteFunc(slices.Clone(service.Methods), func(method grpc.MethodDesc) bool {
		return !slices.Contains(methods, method.MethodName)
	})
	return &service
}

func refuse(_ any, stream grpc.ServerStream) error {
	method, _ := grpc.MethodFromServerStream(stream)
	return unsupported(method)
}

func unsupported(method string) error {
	hint := "a member is a gateway, so start or stop one; use rushkvctl for the nodes of the cluster"
	switch {
	case strings.HasPrefix(method, "/etcdserverpb.Auth/"):
		hint = "manage users with rushkvctl user, and set require-login to make each client log in"
	case method == pb.Maintenance_Snapshot_FullMethodName:
		hint = "use rushkvctl backup, whose backups contain all namespaces"
	case !strings.HasPrefix(method, "/etcdserverpb.Cluster/"):
		hint = "the guide of the gateway lists what differs from etcd"
	}
	return status.Errorf(codes.Unimplemented, "rushkv-etcd: %.100s is not supported; %s", method, hint)
}

func (g *gateway) interceptCall(ctx context.Context, request any, info *grpc.UnaryServerInfo, handle grpc.UnaryHandler) (any, error) {
	var response any
	err := g.admit(ctx, info.FullMethod, request, func(ctx context.Context) error {
		requestMeter := g.config.Budget.Meter(freeBytes)
		defer requestMeter.Release()
		if message, ok := request.(proto.Message); ok {
			if err := requestMeter.Reserve(proto.Size(message)); err != nil {
				return err
			}
		}
		// The result counts until it has its share of the unsent responses.
		meter := g.config.Budget.Meter(freeBytes)
		defer meter.Release()
		result, err := handle(context.WithValue(ctx, meterKey{}, meter), request)
		if err != nil {
			return err
		}
		if withHeader, ok := result.(interface{ GetHeader() *pb.ResponseHeader }); ok {
			g.identify(withHeader.GetHeader())
		}
		response, err = g.codec.admit(ctx, result)
		return err
	})
	return response, err
}

type meterKey struct{}

// meterOf returns the meter for the result of a call that is no stream.
func meterOf(ctx context.Context) *budget.Meter {
	return ctx.Value(meterKey{}).(*budget.Meter)
}

func (g *gateway) interceptStream(service any, stream grpc.ServerStream, info *grpc.StreamServerInfo, handle grpc.StreamHandler) error {
	return g.admit(stream.Context(), info.FullMethod, nil, func(ctx context.Context) error {
		return handle(service, admittingStream{stream, g.codec, ctx})
	})
}

// admit runs a call, unless there are too many, or its client may not make it.
func (g *gateway) admit(ctx context.Context, method string, request any, call func(context.Context) error) error {
	running := g.calls
	switch {
	case method == pb.Watch_Watch_FullMethodName:
		running = g.watches
	case slices.Contains(publicMethods, method):
		running = g.publicCalls
	}
	return g.metrics.observe(method, func() error {
		select {
		case running <- struct{}{}:
			defer func() { <-running }()
			return g.authorize(ctx, method, request, call)
		default:
			return rpctypes.ErrGRPCRequestTooManyRequests
		}
	})
}

// identify completes a header, which may be nil.
func (g *gateway) identify(header *pb.ResponseHeader) {
	if header != nil {
		header.ClusterId = g.config.ClusterID
		header.MemberId = g.config.MemberID
		header.RaftTerm = raftTerm
	}
}

// raftTerm is constant, because clients such as Patroni reject a term that falls.
const raftTerm = 1
