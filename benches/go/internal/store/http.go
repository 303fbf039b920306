package store

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net/http"
	"net/url"

	clientv3 "go.etcd.io/etcd/client/v3"
)

var errNotFound = errors.New("404 Not Found")

// rushkvHTTP uses the HTTP API of one node.
type rushkvHTTP struct{ origin string }

func (r rushkvHTTP) Put(ctx context.Context, key, value string) error {
	_, err := send(ctx, http.MethodPut, r.origin+"/v1/value?key="+url.QueryEscape(key), []byte(value))
	return err
}

func (r rushkvHTTP) Get(ctx context.Context, key string) (int, error) {
	value, err := send(ctx, http.MethodGet, r.origin+"/v1/value?key="+url.QueryEscape(key), nil)
	return len(value), err
}

func (r rushkvHTTP) List(ctx context.Context, prefix string) (int, error) {
	return r.readPages(ctx, url.Values{"prefix": {prefix}})
}

func (r rushkvHTTP) Count(ctx context.Context, prefix string) (int, error) {
	for query := (url.Values{"prefix": {prefix}}); ; {
		var total struct {
			KeyCount  int    `json:"key_count"`
			PageToken string `json:"page_token"`
		}
		err := receiveJSON(ctx, http.MethodGet, r.origin+"/v1/count?"+query.Encode(), nil, &total)
		if errors.Is(err, errNotFound) {
			// An older build can only list the keys.
			return r.readPages(ctx, url.Values{"prefix": {prefix}, "keys_only": {"true"}})
		}
		if err != nil || total.PageToken == "" {
			return total.KeyCount, err
		}
		query.Set("page_token", total.PageToken)
	}
}

// readPages returns the number of records in all pages of a list.
func (r rushkvHTTP) readPages(ctx context.Context, query url.Values) (int, error) {
	query.Set("limit", "1024")
	for count := 0; ; {
		var page struct {
			Records   []struct{ Key, Value string }
			PageToken string `json:"page_token"`
		}
		if err := receiveJSON(ctx, http.MethodGet, r.origin+"/v1/kv?"+query.Encode(), nil, &page); err != nil {
			return count, err
		}
		if count += len(page.Records); page.PageToken == "" {
			return count, nil
		}
		query.Set("page_token", page.PageToken)
	}
}

// etcdHTTP uses the JSON gateway of one member.
type etcdHTTP struct{ origin string }

type etcdRequest struct {
	Key       []byte `json:"key"`
	Value     []byte `json:"value,omitempty"`
	RangeEnd  []byte `json:"range_end,omitempty"`
	CountOnly bool   `json:"count_only,omitempty"`
}

type etcdResponse struct {
	Kvs   []struct{ Key, Value []byte }
	Count int `json:"count,string"`
}

func (e etcdHTTP) Put(ctx context.Context, key, value string) error {
	_, err := e.call(ctx, "put", etcdRequest{Key: []byte(key), Value: []byte(value)})
	return err
}

func (e etcdHTTP) Get(ctx context.Context, key string) (int, error) {
	response, err := e.call(ctx, "range", etcdRequest{Key: []byte(key)})
	if err != nil {
		return 0, err
	}
	if len(response.Kvs) == 0 {
		return 0, ErrMissing
	}
	return len(response.Kvs[0].Value), nil
}

func (e etcdHTTP) List(ctx context.Context, prefix string) (int, error) {
	end := clientv3.GetPrefixRangeEnd(prefix)
	response, err := e.call(ctx, "range", etcdRequest{Key: []byte(prefix), RangeEnd: []byte(end)})
	return len(response.Kvs), err
}

func (e etcdHTTP) Count(ctx context.Context, prefix string) (int, error) {
	end := clientv3.GetPrefixRangeEnd(prefix)
	response, err := e.call(ctx, "range", etcdRequest{Key: []byte(prefix), RangeEnd: []byte(end), CountOnly: true})
	return response.Count, err
}

func (e etcdHTTP) call(ctx context.Context, method string, request etcdRequest) (response etcdResponse, err error) {
	body, err := json.Marshal(request)
	if err == nil {
		err = receiveJSON(ctx, http.MethodPost, e.origin+"/v3/kv/"+method, body, &response)
	}
	return response, err
}

func receiveJSON(ctx context.Context, method, target string, body []byte, result any) error {
	text, err := send(ctx, method, target, body)
	if err != nil {
		return err
	}
	return json.Unmarshal(text, result)
}

// send returns the body of a successful response.
func send(ctx context.Context, method, target string, body []byte) ([]byte, error) {
	request, err := http.NewRequestWithContext(ctx, method, target, bytes.NewReader(body))
	if err != nil {
		return nil, err
	}
	response, err := http.DefaultClient.Do(request)
	if err != nil {
		return nil, err
	}
	defer response.Body.Close()
	text, err := io.ReadAll(response.Body)
	switch {
	case response.StatusCode == http.StatusNotFound:
		return nil, fmt.Errorf("%s %s: %w: %s", method, target, errNotFound, text)
	case response.StatusCode >= http.StatusMultipleChoices:
		return nil, fmt.Errorf("%s %s: %s: %s", method, target, response.Status, text)
	}
	return text, err
}
