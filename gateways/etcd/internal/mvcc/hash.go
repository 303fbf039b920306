package mvcc

import (
	"hash/crc32"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/protobuf/proto"
)

// Hash returns a checksum of all keys at a revision, or at the newest one for 0. It calls release whenever it no longer needs the memory
// that it has reserved.
func (v *View) Hash(revision int64, release func()) (*pb.HashKVResponse, error) {
	if revision <= 0 {
		revision = v.Revision()
	}
	hash := crc32.New(crc32.MakeTable(crc32.Castagnoli))
	err := v.RangeStream(&pb.RangeRequest{Key: []byte{0}, RangeEnd: []byte{0}, Revision: revision}, func(chunk *pb.RangeResponse) error {
		defer release()
		for _, record := range chunk.Kvs {
			data, err := proto.Marshal(record)
			if err != nil {
				return err
			}
			hash.Write(data)
		}
		return nil
	})
	return &pb.HashKVResponse{Header: v.header(), Hash: hash.Sum32(), HashRevision: revision, CompactRevision: v.head.Compacted}, err
}
