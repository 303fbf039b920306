// Raises a score in a secured cluster, without overwriting a concurrent change. ../README.md shows how to run it.
package main

import (
	"context"
	"fmt"
	"log"
	"os"
	"strconv"
	"strings"
	"time"

	"google.golang.org/genproto/googleapis/rpc/errdetails"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/resolver"
	"google.golang.org/grpc/resolver/manual"
	"google.golang.org/grpc/status"

	pb "rushkv-example/rushkv/v1"
)

const (
	key      = "app/score"
	timeout  = 5 * time.Second
	attempts = 10
)

type token string

func (t token) GetRequestMetadata(context.Context, ...string) (map[string]string, error) {
	return map[string]string{"authorization": "Bearer " + strings.TrimSpace(string(t))}, nil
}

func (token) RequireTransportSecurity() bool { return true }

func connect() (*grpc.ClientConn, error) {
	ca, err := credentials.NewClientTLSFromFile(os.Getenv("RUSHKV_CA_FILE"), "")
	if err != nil {
		return nil, fmt.Errorf("RUSHKV_CA_FILE: %w", err)
	}
	text, err := os.ReadFile(os.Getenv("RUSHKV_TOKEN_FILE"))
	if err != nil {
		return nil, fmt.Errorf("RUSHKV_TOKEN_FILE: %w", err)
	}
	var state resolver.State
	for _, address := range strings.Split(os.Getenv("RUSHKV_SERVER"), ",") {
		state.Addresses = append(state.Addresses, resolver.Address{Addr: address})
	}
	nodes := manual.NewBuilderWithScheme("rushkv")
	nodes.InitialState(state)
	// gRPC looks for one name in all certificates. Each node of the cluster has this one.
	return grpc.Dial("rushkv:///localhost",
		grpc.WithResolvers(nodes),
		grpc.WithDefaultServiceConfig(`{"loadBalancingConfig": [{"round_robin": {}}]}`),
		grpc.WithTransportCredentials(ca),
		grpc.WithPerRPCCredentials(token(text)))
}

// Only the node can promise this. An error without its details comes from the connection or a proxy.
func hadNoEffect(err error) bool {
	for _, detail := range status.Convert(err).Details() {
		if info, ok := detail.(*errdetails.ErrorInfo); ok {
			return info.Metadata["happened"] == "no"
		}
	}
	return false
}

func isTemporary(err error) bool {
	switch status.Code(err) {
	case codes.FailedPrecondition, codes.Unavailable, codes.DeadlineExceeded, codes.ResourceExhausted:
		return true
	}
	return false
}

func raiseScore(kv pb.KvClient) (score int, isUnknown bool, err error) {
	ctx, cancel := context.WithTimeout(context.Background(), timeout)
	defer cancel()
	found, err := kv.Get(ctx, &pb.GetRequest{Key: []byte(key)})
	if err != nil {
		return 0, false, err
	}
	unchanged := &pb.Precondition{Condition: &pb.Precondition_Absent{Absent: true}}
	if record := found.Record; record != nil {
		if score, err = strconv.Atoi(string(record.Value)); err != nil {
			return 0, false, err
		}
		unchanged.Condition = &pb.Precondition_Etag{Etag: record.Etag}
	}
	score++
	_, err = kv.Put(ctx, &pb.PutRequest{Key: []byte(key), Value: []byte(strconv.Itoa(score)), Precondition: unchanged})
	return score, err != nil && !hadNoEffect(err), err
}

func main() {
	log.SetFlags(0)
	connection, err := connect()
	if err != nil {
		log.Fatal(err)
	}
	defer connection.Close()
	for attempt := 1; ; attempt++ {
		score, isUnknown, err := raiseScore(pb.NewKvClient(connection))
		switch {
		case err == nil:
			fmt.Println("the score is", score)
			return
		case isUnknown:
			log.Fatal("the score may or may not have changed: ", err)
		case !isTemporary(err) || attempt == attempts:
			log.Fatal("nothing has changed: ", err)
		}
		time.Sleep(time.Duration(attempt) * 100 * time.Millisecond)
	}
}
