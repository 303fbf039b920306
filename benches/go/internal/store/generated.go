package store

import (
	"context"
	"errors"
	"io"
	"sync/atomic"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"

	"github.com/rushkv/rushkv/clients/go/rushkvv1"
)

// generated is what any language gets from the proto files. It has one connection to each node, and uses them in turn, as
// clientv3 does.
type generated struct {
	nodes []rushkvv1.KvClient
	calls atomic.Uint64
}

func connectGenerated(addresses []string) (Store, error) {
	g := &generated{}
	for _, address := range addresses {
		connection, err := grpc.NewClient(address, grpc.WithTransportCredentials(insecure.NewCredentials()))
		if err != nil {
			return nil, err
		}
		g.nodes = append(g.nodes, rushkvv1.NewKvClient(connection))
	}
	return g, nil
}

func (g *generated) next() rushkvv1.KvClient {
	return g.nodes[g.calls.Add(1)%uint64(len(g.nodes))]
}

func (g *generated) Put(ctx context.Context, key, value string) error {
	_, err := g.next().Put(ctx, &rushkvv1.PutRequest{Key: []byte(key), Value: []byte(value)})
	return err
}

func (g *generated) PutAll(context.Context, []Record) error {
	return errors.New("the generated client does not load records; use the library")
}

func (g *generated) Get(ctx context.Context, key string) (int, error) {
	response, err := g.next().Get(ctx, &rushkvv1.GetRequest{Key: []byte(key)})
	if err == nil && response.Record == nil {
		return 0, ErrMissing
	}
	return len(response.GetRecord().GetValue()), err
}

func (g *generated) Scan(ctx context.Context, start string, limit int) (int, error) {
	stream, err := g.next().Scan(ctx, &rushkvv1.ScanRequest{Start: []byte(start), Limit: uint64(limit)})
	count := 0
	for err == nil {
		var page *rushkvv1.ScanResponse
		page, err = stream.Recv()
		count += len(page.GetRecords())
	}
	if errors.Is(err, io.EOF) {
		return count, nil
	}
	return count, err
}
