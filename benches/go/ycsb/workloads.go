package main

import (
	"fmt"
	"strconv"

	"github.com/magiconair/properties"
	"github.com/pingcap/go-ycsb/pkg/measurement"
	"github.com/pingcap/go-ycsb/pkg/prop"
	_ "github.com/pingcap/go-ycsb/pkg/workload" // registers the workload "core"
	"github.com/pingcap/go-ycsb/pkg/ycsb"
)

const valueBytes = 1000

// mixes has the shares of operations from table 2 of Cooper et al., "Benchmarking Cloud Serving Systems with YCSB" (2010). F was
// added to YCSB later. The workload files of go-ycsb differ: they have uniform keys, and scans of one record.
var mixes = map[string]map[string]string{
	"A": {prop.ReadProportion: "0.5", prop.UpdateProportion: "0.5"},
	"B": {prop.ReadProportion: "0.95", prop.UpdateProportion: "0.05"},
	"C": {prop.ReadProportion: "1"},
	"D": {prop.ReadProportion: "0.95", prop.InsertProportion: "0.05", prop.RequestDistribution: "latest"},
	"E": {prop.ScanProportion: "0.95", prop.InsertProportion: "0.05"},
	"F": {prop.ReadProportion: "0.5", prop.ReadModifyWriteProportion: "0.5"},
}

// newWorkload returns the generator for a mix, on a store with this many records.
func newWorkload(mix string, records int, isUniform bool) (ycsb.Workload, error) {
	shares, ok := mixes[mix]
	if !ok {
		return nil, fmt.Errorf("there is no workload %q; use a letter from A to F", mix)
	}
	p := properties.LoadMap(map[string]string{
		prop.RecordCount: strconv.Itoa(records),
		// Both stores have opaque values, so a record is a single field.
		prop.FieldCount:          "1",
		prop.FieldLength:         strconv.Itoa(valueBytes),
		prop.WriteAllFields:      "true",
		prop.RequestDistribution: "zipfian",
		prop.MinScanLength:       "1",
		prop.MaxScanLength:       "100",
		// These two are not 0 by default.
		prop.ReadProportion:   "0",
		prop.UpdateProportion: "0",
	})
	p.Merge(properties.LoadMap(shares))
	if isUniform {
		p.MustSet(prop.RequestDistribution, "uniform")
	}
	// The generator looks up a property for each key.
	p.DisableExpansion = true
	// This turns off its own measurement, which workload F would otherwise need to have set up.
	measurement.EnableWarmUp(true)
	return ycsb.GetWorkloadCreator("core").Create(p)
}
