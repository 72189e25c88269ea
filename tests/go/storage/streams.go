package storage

import (
	"fmt"
	"io"
	"net/http"
	"os"
	"strconv"
	"strings"
	"testing"

	"calamus/tests/cluster"
)

// recordStreams appends the number of lists that the members have streamed to the file that STREAMED_LISTS names.
//
// If a member refuses RangeStream, Kubernetes silently lists by pages, and its own tests still pass. So a refusal fails
// the test here, and tests/go/run fails if the numbers add up to zero.
func recordStreams(t testing.TB, members *cluster.Cluster) {
	streamed := 0
	for _, member := range members.Members {
		metrics, err := readMetrics(member)
		if err != nil {
			t.Fatalf("cannot read the metrics of %s: %v", member.Name, err)
		}
		if refused := endedStreams(t, metrics, "Unimplemented"); refused > 0 {
			t.Errorf("%s has refused %d calls of RangeStream", member.Name, refused)
		}
		streamed += endedStreams(t, metrics, "OK")
	}

	// The packages are tested in parallel processes. A short write to the end of a file is atomic.
	file, err := os.OpenFile(os.Getenv("STREAMED_LISTS"), os.O_WRONLY|os.O_APPEND, 0)
	if err != nil {
		t.Fatal("run these tests by tests/go/run:", err)
	}
	defer file.Close()
	if _, err := fmt.Fprintln(file, streamed); err != nil {
		t.Fatal(err)
	}
}

func readMetrics(member *cluster.Member) (string, error) {
	client := http.Client{Timeout: cluster.Patience}
	defer client.CloseIdleConnections()
	response, err := client.Get(member.MetricsURL + "/metrics")
	if err != nil {
		return "", err
	}
	defer response.Body.Close()
	page, err := io.ReadAll(response.Body)
	return string(page), err
}

// endedStreams returns how many calls of RangeStream have ended with this code of gRPC.
func endedStreams(t testing.TB, metrics, code string) int {
	series := fmt.Sprintf(`grpc_server_handled_total{grpc_code=%q,grpc_method="RangeStream",`, code)
	for line := range strings.Lines(metrics) {
		if !strings.HasPrefix(line, series) {
			continue
		}
		count, err := strconv.Atoi(strings.Fields(line)[1])
		if err != nil {
			t.Fatal(err)
		}
		return count
	}
	t.Fatalf("the metrics lack %s...}", series)
	return 0
}
