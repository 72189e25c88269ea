package robustness

import (
	"context"
	"net"
	"sync/atomic"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc"
)

// A gate is the server that etcd's compacting client calls. It passes the calls on, but holds each compaction until
// the witness has all events that it would remove. Otherwise a crash could leave the witness with a gap.
// To the client, that is only a slow network.
type gate struct {
	pb.UnimplementedKVServer
	pb.UnimplementedMaintenanceServer
	url     string
	members *clientv3.Client
	witness *witness
	// compactions counts those that have succeeded.
	compactions atomic.Int64
}

func openGate(t *testing.T, members *clientv3.Client, witness *witness) *gate {
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	check(t, err)
	g := &gate{url: "http://" + listener.Addr().String(), members: members, witness: witness}
	server := grpc.NewServer()
	pb.RegisterKVServer(server, g)
	pb.RegisterMaintenanceServer(server, g)
	go server.Serve(listener)
	t.Cleanup(server.Stop)
	return g
}

// Status is not recorded. The client only chooses its next compaction by it.
func (g *gate) Status(context.Context, *pb.StatusRequest) (*pb.StatusResponse, error) {
	return &pb.StatusResponse{Header: &pb.ResponseHeader{Revision: g.witness.revision()}}, nil
}

func (g *gate) Txn(ctx context.Context, request *pb.TxnRequest) (*pb.TxnResponse, error) {
	return clientv3.RetryKVClient(g.members).Txn(ctx, request, grpc.WaitForReady(true))
}

func (g *gate) Compact(ctx context.Context, request *pb.CompactionRequest) (*pb.CompactionResponse, error) {
	// A compaction keeps the events of its own revision.
	if err := g.witness.await(ctx, request.Revision-1); err != nil {
		return nil, err
	}
	response, err := clientv3.RetryKVClient(g.members).Compact(ctx, request, grpc.WaitForReady(true))
	if err == nil {
		g.compactions.Add(1)
	}
	return response, err
}
