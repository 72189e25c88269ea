package integration

import (
	"net"
	"sync"

	"calamus/tests/testbed"
)

var (
	opening sync.Once
	opened  *testbed.Testbed
)

// bed returns the testbed, which ends with this process.
func bed() *testbed.Testbed {
	opening.Do(func() {
		var err error
		opened, err = testbed.Open()
		check(nil, err)
		// `run` saves the logs of a failed test, and then removes the files.
		check(nil, opened.Do("keep", nil))
	})
	return opened
}

func freeAddress() (address string) {
	check(nil, bed().Ask("address", nil, &address))
	return address
}

// SparePort returns a reserved port on which nothing listens. `run` puts it in place of the tests' fixed ports.
func SparePort() string {
	_, port, err := net.SplitHostPort(freeAddress())
	check(nil, err)
	return port
}
