package server

import (
	"bytes"
	"context"
	"errors"
	"io"
	"net/http"
	"time"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"golang.org/x/sync/semaphore"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"github.com/rushkv/rushkv/gateways/etcd/internal/budget"
)

// How many times its own size a body can take once it is decoded, and a message while it is sent as JSON.
const (
	decodedFactor = 32
	encodedFactor = 4
)

// Large requests wait for their share of two pools: one while they are read, and one while they are decoded. Each takes them in this order
// and at once, so none waits for another that waits. A client that stalls holds no more than the size of its body.
const (
	bodiesBytes  = 128 << 20
	decodedBytes = 256 << 20
)

// meterJSON counts the memory of a request in JSON, and of each of its responses. A client that stalls loses its connection.
func (g *gateway) meterJSON(next http.Handler) http.Handler {
	bodies, decoded := semaphore.NewWeighted(bodiesBytes), semaphore.NewWeighted(decodedBytes)
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		var held shares
		defer held.release()
		body, err := readBody(w, r, func(bytes int64) error { return held.await(r.Context(), bodies, bytes) })
		if err == nil {
			err = held.await(r.Context(), decoded, decodedFactor*int64(len(body)))
		}
		if errors.Is(err, budget.ErrBusy) {
			http.Error(w, rpctypes.ErrTooManyRequests.Error(), http.StatusTooManyRequests)
			return
		} else if err != nil {
			http.Error(w, "rushkv-etcd: can't read the request: "+err.Error(), http.StatusBadRequest)
			return
		}
		r.Body = io.NopCloser(bytes.NewReader(body))
		meter := g.config.Budget.Meter(freeBytes)
		defer meter.Release()
		next.ServeHTTP(meteredWriter{w, meter, &held}, r)
	})
}

// readBody calls await before it reads more than freeBytes. Over HTTP/1, even a stream sends all its requests first.
func readBody(w http.ResponseWriter, r *http.Request, await func(bytes int64) error) ([]byte, error) {
	// Deadlines only fail on a connection that is closed.
	control := http.NewResponseController(w)
	defer control.SetReadDeadline(time.Time{})
	_ = control.SetReadDeadline(time.Now().Add(stallTimeout))
	start, err := io.ReadAll(io.LimitReader(r.Body, freeBytes))
	if err != nil || len(start) < freeBytes {
		return start, err
	}
	size := int64(maxBodyBytes)
	if r.ContentLength > 0 {
		size = min(r.ContentLength, size)
	}
	if err := await(size); err != nil {
		return nil, err
	}
	_ = control.SetReadDeadline(time.Now().Add(stallTimeout))
	return io.ReadAll(io.MultiReader(bytes.NewReader(start), r.Body))
}

// shares has a function to return each.
type shares []func()

// await fails with [budget.ErrBusy] once even the clients that stall must have lost their shares.
func (s *shares) await(ctx context.Context, pool *semaphore.Weighted, bytes int64) error {
	if bytes <= freeBytes {
		return nil
	}
	ctx, cancel := context.WithTimeout(ctx, 2*stallTimeout)
	defer cancel()
	if pool.Acquire(ctx, bytes) != nil {
		return budget.ErrBusy
	}
	*s = append(*s, func() { pool.Release(bytes) })
	return nil
}

func (s *shares) release() {
	for _, release := range *s {
		release()
	}
	*s = nil
}

type meteredWriter struct {
	http.ResponseWriter
	meter *budget.Meter
	// request is released with the first response.
	request *shares
}

// reserveResponse runs before each response is encoded.
func reserveResponse(_ context.Context, w http.ResponseWriter, response proto.Message) error {
	metered, isMetered := w.(meteredWriter)
	if !isMetered {
		return nil
	}
	if err := metered.meter.Reserve(encodedFactor * proto.Size(response)); err != nil {
		// The request may have been a write, so the error must not say that it was refused.
		return status.Error(codes.Unavailable, "rushkv-etcd: the request was carried out, but there is no memory for its response in JSON")
	}
	return nil
}

func (w meteredWriter) Write(data []byte) (int, error) {
	w.request.release()
	defer w.meter.Release()
	_ = http.NewResponseController(w.ResponseWriter).SetWriteDeadline(time.Now().Add(stallTimeout))
	return w.ResponseWriter.Write(data)
}

// Unwrap lets streams flush.
func (w meteredWriter) Unwrap() http.ResponseWriter {
	return w.ResponseWriter
}
