// Command peer is etcd 3.6: the server of etcd's package embed, behind etcd's own command line.
// Differential tests and benchmarks compare Calamus with it.
package main

import (
	"os"

	"go.etcd.io/etcd/server/v3/etcdmain"
)

func main() {
	etcdmain.Main(os.Args)
}
