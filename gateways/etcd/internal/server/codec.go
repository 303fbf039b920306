package server

import (
	"context"
	"fmt"
	"net"
	"runtime"
	"sync"
	"time"

	"golang.org/x/sync/semaphore"
	"google.golang.org/grpc"
	"google.golang.org/grpc/encoding"
	"google.golang.org/grpc/mem"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"
)

const (
	// unsentBytes limits the large responses that clients have not read yet.
	unsentBytes = 256 << 20
	// stallTimeout is how long a client may take for a large message. Until then, its memory can delay the others.
	stallTimeout = 30 * time.Second
	// maxLargeDecodes is low, because a decoded message can be 60 times as large.
	maxLargeDecodes = 2
)

// codec limits the memory of large messages, which gRPC holds before and after a handler runs.
type codec struct {
	// CodecV2 is gRPC's own.
	encoding.CodecV2
	unsent   *semaphore.Weighted
	decoding chan struct{}
}

func newCodec() codec {
	return codec{encoding.GetCodecV2("proto"), semaphore.NewWeighted(unsentBytes), make(chan struct{}, maxLargeDecodes)}
}

func (c codec) Unmarshal(data mem.BufferSlice, into any) error {
	message, isMessage := into.(proto.Message)
	if !isMessage {
		return fmt.Errorf("%T is no message", into)
	}
	if data.Len() > freeBytes {
		c.decoding <- struct{}{}
		defer func() { <-c.decoding }()
	}
	buffer := data.MaterializeToBuffer(mem.DefaultBufferPool())
	defer buffer.Free()
	return proto.UnmarshalOptions{DiscardUnknown: true}.Unmarshal(buffer.ReadOnlyData(), message)
}

// admitted is a large response that has its share of the memory.
type admitted struct {
	message proto.Message
	// release can be called repeatedly.
	release func()
}

// admit returns what to send in place of a response. It waits while clients have not read too much. A client that stalls loses its
// connection, because nothing else makes gRPC drop a message.
func (c codec) admit(ctx context.Context, response any) (any, error) {
	message, isMessage := response.(proto.Message)
	if !isMessage {
		return response, nil
	}
	size := int64(min(proto.Size(message), unsentBytes))
	if size <= freeBytes {
		return response, nil
	}
	if err := c.unsent.Acquire(ctx, size); err != nil {
		return nil, status.FromContextError(err).Err()
	}

	free := sync.OnceFunc(func() { c.unsent.Release(size) })
	client := clientOf(ctx)
	stalled := time.AfterFunc(stallTimeout, func() {
		free()
		// The connections within the process are shared by many clients.
		if _, isRemote := client.LocalAddr().(*net.TCPAddr); isRemote {
			client.Close()
		}
	})
	return admitted{message, func() {
		stalled.Stop()
		free()
	}}, nil
}

func (c codec) Marshal(response any) (mem.BufferSlice, error) {
	large, isLarge := response.(admitted)
	if !isLarge {
		return c.CodecV2.Marshal(response)
	}
	data, err := proto.Marshal(large.message)
	if err != nil {
		large.release()
		return nil, err
	}
	// gRPC leaves the buffers of some cancelled calls to the garbage collector.
	runtime.AddCleanup(&data[0], func(release func()) { release() }, large.release)
	return mem.BufferSlice{mem.NewBuffer(&data, releasingPool(large.release))}, nil
}

// releasingPool learns from gRPC when a buffer has been written.
type releasingPool func()

func (releasingPool) Get(length int) *[]byte {
	return new(make([]byte, length))
}

func (release releasingPool) Put(*[]byte) {
	release()
}

// admittingStream passes each response through [codec.admit], and has the context that the call was authorized with.
type admittingStream struct {
	grpc.ServerStream
	codec codec
	ctx   context.Context
}

func (s admittingStream) Context() context.Context {
	return s.ctx
}

func (s admittingStream) SendMsg(response any) error {
	response, err := s.codec.admit(s.Context(), response)
	if err != nil {
		return err
	}
	return s.ServerStream.SendMsg(response)
}
