// This file keeps the scenarios' application out of the published module.
module tollkeeper.example/scenarios

go 1.27

require tollkeeper.example/tollkeeper.git/clients/go v0.0.0

replace tollkeeper.example/tollkeeper.git/clients/go => ../
