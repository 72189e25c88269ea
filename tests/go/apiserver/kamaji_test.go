package apiserver

import (
	"context"
	"crypto/x509"
	"crypto/x509/pkix"
	"errors"
	"os"
	"path/filepath"
	"slices"
	"testing"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"

	"calamus/tests/cluster"
)

// Kamaji names the user, the role and the prefix of a control plane after its UID.
const (
	planeName   = "0b7e5f0c-3c1d-4a52-9d6e-8f21a4c7b390"
	planePrefix = "/" + planeName + "/"
)

// This makes the calls of Kamaji's driver for etcd, with the DataStore of docs/operations/hosting.md.
func TestTenantsOfKamajiUseANamedDatabase(t *testing.T) {
	h := startHost(t, "green")
	ca := newAuthority(t, "green-ca")
	endpoints := h.create("green", ca, "root")

	// A DataStore has one file of authorities. Kamaji signs with the first, and trusts all of them.
	bundle := filepath.Join(t.TempDir(), "bundle.crt")
	check(t, os.WriteFile(bundle, slices.Concat(readFile(t, ca.own.certFile), readFile(t, h.caFile())), 0o600))
	kamaji := h.connect(endpoints, bundle, ca.client("root"))
	setUpPlane(t, kamaji)

	certificate := ca.issue(planeName, &x509.Certificate{
		Subject:     pkix.Name{CommonName: planeName, Organization: []string{"system:masters"}},
		ExtKeyUsage: []x509.ExtKeyUsage{x509.ExtKeyUsageClientAuth, x509.ExtKeyUsageServerAuth, x509.ExtKeyUsageCodeSigning},
	})
	plane := h.startServer(endpoints, bundle, certificate, "--etcd-prefix=/"+planeName, "--etcd-compaction-interval=0")
	plane.storeSecret(secretOf("green"))
	plane.server.Kill()

	tenant := h.connect(endpoints, bundle, certificate)
	stored, err := tenant.Get(patiently(t), planePrefix+"secrets/default/password")
	check(t, err)
	if stored.Count != 1 {
		t.Fatal("the secret is not under the prefix of its control plane")
	}
	_, err = tenant.Get(patiently(t), "/another/", clientv3.WithPrefix())
	failsWith(t, err, rpctypes.ErrPermissionDenied)

	removePlane(t, kamaji)
	_, err = tenant.Get(patiently(t), planePrefix, clientv3.WithPrefix())
	failsWith(t, err, rpctypes.ErrPermissionDenied)
}

func setUpPlane(t *testing.T, kamaji *clientv3.Client) {
	ctx := patiently(t)
	_, err := kamaji.AuthStatus(ctx)
	check(t, err)
	lacksUserAndRole(t, kamaji)

	_, err = kamaji.UserAddWithOptions(ctx, planeName, "unused", &clientv3.UserAddOptions{NoPassword: true})
	check(t, err)
	_, err = kamaji.RoleAdd(ctx, planeName)
	check(t, err)
	readWrite := clientv3.PermissionType(clientv3.PermReadWrite)
	_, err = kamaji.RoleGrantPermission(ctx, planeName, planePrefix, clientv3.GetPrefixRangeEnd(planePrefix), readWrite)
	check(t, err)
	_, err = kamaji.UserGrantRole(ctx, planeName, planeName)
	check(t, err)

	// Each later reconciliation looks for these.
	_, err = kamaji.RoleGet(ctx, planeName)
	check(t, err)
	user, err := kamaji.UserGet(ctx, planeName)
	check(t, err)
	if !slices.Contains(user.Roles, planeName) {
		t.Fatalf("the user has the roles %v", user.Roles)
	}
}

func removePlane(t *testing.T, kamaji *clientv3.Client) {
	ctx := patiently(t)
	// A migration to another DataStore reads all keys at once.
	all, err := kamaji.Get(ctx, planePrefix, clientv3.WithPrefix())
	check(t, err)

	_, err = kamaji.RoleDelete(ctx, planeName)
	check(t, err)
	deleted, err := kamaji.Delete(ctx, planePrefix, clientv3.WithPrefix())
	check(t, err)
	if len(all.Kvs) == 0 || deleted.Deleted == 0 {
		t.Fatalf("%d keys were read, and %d deleted", len(all.Kvs), deleted.Deleted)
	}
	_, err = kamaji.UserDelete(ctx, planeName)
	check(t, err)
	lacksUserAndRole(t, kamaji)
}

// Kamaji takes any other error for a failure of the DataStore.
func lacksUserAndRole(t *testing.T, kamaji *clientv3.Client) {
	t.Helper()
	_, err := kamaji.UserGet(patiently(t), planeName)
	failsWith(t, err, rpctypes.ErrUserNotFound)
	_, err = kamaji.RoleGet(patiently(t), planeName)
	failsWith(t, err, rpctypes.ErrRoleNotFound)
}

func failsWith(t *testing.T, err, wanted error) {
	t.Helper()
	if !errors.Is(err, wanted) {
		t.Fatalf("the error is %v, and not %v", err, wanted)
	}
}

func patiently(t *testing.T) context.Context {
	ctx, cancel := context.WithTimeout(t.Context(), cluster.Patience)
	t.Cleanup(cancel)
	return ctx
}
