module tollkeeper.example/tollkeeper.git/clients/go

go 1.27
